//! Reads the host's own nftables tables to find chains that filter skep's packets, and updates skep's few rules in
//! them.

use crate::host_firewall::ruleset_evaluator::{HostNftSet, HostNftTable, HostRuleset};
use crate::host_firewall::{HostTableChange, HostTableId, ObservedChain, ObservedTable, may_affect_skep_traffic};
use crate::kernel::apply_ops::KernelNetworkHandle;
use crate::kernel::netlink::{APPEND, CREATE, NetlinkRequest, NetlinkResponse, NetlinkSocket};
use crate::kernel::nft::{
    BATCH_BEGIN, BATCH_END, DELETE_CHAIN, DELETE_RULE, FAMILY_INET, GET_CHAIN, GET_ELEMENT, GET_RULE, GET_SET, HEADER,
    NEW_CHAIN, NEW_RULE, SUBSYSTEM, TABLE, VERDICT_DROP, batch_delimiter, parse_hook,
};
use crate::nft::expression::{IpFamily, Rule};
use crate::nlattr::{NetlinkAttrWriter, decode_string, decode_u32_be, parse_attribute_list, parse_attribute_map};
use std::collections::BTreeMap;
use std::io;

const FAMILY_ANY: u8 = 0;

impl KernelNetworkHandle {
    /// Reads the host's tables that may filter skep's packets, except skep's own.
    ///
    /// # Errors
    /// A system call failed.
    pub fn read_host_filter_tables(&mut self) -> io::Result<BTreeMap<HostTableId, ObservedTable>> {
        let matters = |chains: &ObservedTable| {
            chains.iter().any(|(name, chain)| may_affect_skep_traffic(name, chain.hook.as_ref()))
        };
        read_host_tables(&mut self.host.netfilter, matters)
    }

    /// Reads all of the host's own tables with their sets, which may be large.
    ///
    /// # Errors
    /// A system call failed.
    pub fn read_host_ruleset(&mut self) -> io::Result<HostRuleset> {
        let socket = &mut self.host.netfilter;
        let mut ruleset = HostRuleset::new();
        for (id, chains) in read_host_tables(socket, |_| true)? {
            let sets = read_sets(socket, &id)?;
            ruleset.insert(id, HostNftTable { chains, sets });
        }
        Ok(ruleset)
    }

    /// Applies changes to one of the host's tables atomically.
    ///
    /// # Errors
    /// The kernel rejected a change.
    pub fn update_host_filter_table(&mut self, table: &HostTableId, changes: &[HostTableChange]) -> io::Result<()> {
        apply_table_changes(&mut self.host.netfilter, table, changes)
    }
}

fn read_host_tables(
    socket: &mut NetlinkSocket,
    matters: fn(&ObservedTable) -> bool,
) -> io::Result<BTreeMap<HostTableId, ObservedTable>> {
    let mut tables: BTreeMap<HostTableId, ObservedTable> = BTreeMap::new();
    for response in socket.dump(&nftables_request(FAMILY_ANY, GET_CHAIN, 0, &NetlinkAttrWriter::new()))? {
        if let Some((table, name, chain)) = parse_chain(&response) {
            tables.entry(table).or_default().insert(name, chain);
        }
    }
    tables.retain(|_, chains| matters(chains));
    for (table, chains) in &mut tables {
        let mut which = NetlinkAttrWriter::new();
        which.put_string(1, &table.name);
        for response in socket.dump(&nftables_request(table.family, GET_RULE, 0, &which))? {
            let found = parse_attribute_map(&response.body, HEADER);
            let chain = found.get(&2).and_then(|name| chains.get_mut(&decode_string(name)));
            // Older kernels also return rules of other tables.
            let is_in_table = found.get(&1).is_some_and(|name| decode_string(name) == table.name);
            let handle = found.get(&3).and_then(|handle| Some(u64::from_be_bytes(handle.get(..8)?.try_into().ok()?)));
            if let (Some(chain), Some(handle), true) = (chain, handle, is_in_table) {
                chain.rules.push((handle, Rule(found.get(&4).map(|rule| rule.to_vec()).unwrap_or_default())));
            }
        }
    }
    Ok(tables)
}

fn read_sets(socket: &mut NetlinkSocket, table: &HostTableId) -> io::Result<BTreeMap<String, HostNftSet>> {
    let mut dump = |kind: u16, set: Option<&str>| {
        let mut which = NetlinkAttrWriter::new();
        which.put_string(1, &table.name);
        if let Some(set) = set {
            which.put_string(2, set);
        }
        match socket.dump(&nftables_request(table.family, kind, 0, &which)) {
            // The set or table was deleted meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            responses => responses,
        }
    };
    let mut sets = BTreeMap::new();
    for response in dump(GET_SET, None)? {
        let found = parse_attribute_map(&response.body, HEADER);
        let Some(name) = found.get(&2).map(|name| decode_string(name)) else { continue };
        let number = |kind: u16| found.get(&kind).and_then(|value| decode_u32_be(value)).unwrap_or_default();
        let mut set = HostNftSet::new(number(3), number(5));
        for response in dump(GET_ELEMENT, Some(&name))? {
            let elements = parse_attribute_map(&response.body, HEADER).get(&3).copied().unwrap_or_default();
            parse_attribute_list(elements).into_iter().for_each(|(_, element)| set.add_element(element));
        }
        sets.insert(name, set);
    }
    Ok(sets)
}

fn parse_chain(response: &NetlinkResponse) -> Option<(HostTableId, String, ObservedChain)> {
    let found = parse_attribute_map(&response.body, HEADER);
    let table = HostTableId { family: *response.body.first()?, name: decode_string(found.get(&1)?) };
    let is_known = [FAMILY_INET, IpFamily::V4.nfproto_number(), IpFamily::V6.nfproto_number()].contains(&table.family);
    if !is_known || table.name == TABLE {
        return None;
    }
    let drops = found.get(&5).and_then(|policy| decode_u32_be(policy)) == Some(VERDICT_DROP);
    Some((table, decode_string(found.get(&3)?), ObservedChain { hook: parse_hook(&found), drops, rules: Vec::new() }))
}

fn apply_table_changes(socket: &mut NetlinkSocket, table: &HostTableId, changes: &[HostTableChange]) -> io::Result<()> {
    let requests: Vec<NetlinkRequest> = changes.iter().map(|change| encode_table_change(table, change)).collect();
    socket.send_transaction(&batch_delimiter(BATCH_BEGIN), &requests, &batch_delimiter(BATCH_END))
}

fn encode_table_change(table: &HostTableId, change: &HostTableChange) -> NetlinkRequest {
    let mut a = NetlinkAttrWriter::new();
    a.put_string(1, &table.name);
    let (kind, flags) = match change {
        HostTableChange::AddChain(name) => {
            a.put_string(3, name);
            (NEW_CHAIN, CREATE)
        }
        HostTableChange::DeleteChain(name) => {
            a.put_string(3, name);
            (DELETE_CHAIN, 0)
        }
        HostTableChange::FlushChain(name) => {
            a.put_string(2, name);
            (DELETE_RULE, 0)
        }
        HostTableChange::DeleteRule { chain, handle } => {
            a.put_string(2, chain).put_bytes(3, &handle.to_be_bytes());
            (DELETE_RULE, 0)
        }
        HostTableChange::AddRule { chain, rule } | HostTableChange::InsertRule { chain, before: None, rule } => {
            a.put_string(2, chain).put_nested(4, |list| list.0.extend_from_slice(&rule.0));
            (NEW_RULE, CREATE | APPEND)
        }
        HostTableChange::InsertRule { chain, before: Some(handle), rule } => {
            a.put_string(2, chain)
                .put_nested(4, |list| list.0.extend_from_slice(&rule.0))
                .put_bytes(6, &handle.to_be_bytes());
            (NEW_RULE, CREATE)
        }
    };
    nftables_request(table.family, kind, flags, &a)
}

fn nftables_request(family: u8, kind: u16, flags: u16, attrs: &NetlinkAttrWriter) -> NetlinkRequest {
    NetlinkRequest::new(SUBSYSTEM | kind, flags, &[family, 0, 0, 0], attrs)
}
