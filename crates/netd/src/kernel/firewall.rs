//! Reads the host's own nftables tables to find chains that filter skep's packets, and updates skep's few rules in
//! them.

use crate::firewall::probe::{HostSet, HostTable, Ruleset};
use crate::firewall::{Change, ObservedChain, ObservedTable, TableId, is_relevant_chain};
use crate::kernel::apply::Kernel;
use crate::kernel::netlink::{APPEND, CREATE, Request, Response, Socket};
use crate::kernel::nft::{
    BATCH_BEGIN, BATCH_END, DELETE_CHAIN, DELETE_RULE, FAMILY_INET, GET_CHAIN, GET_ELEMENT, GET_RULE, GET_SET, HEADER,
    NEW_CHAIN, NEW_RULE, SUBSYSTEM, TABLE, VERDICT_DROP, batch_delimiter, parse_hook,
};
use crate::nft::expression::{Family, Rule};
use crate::nlattr::{Attrs, attribute_list, attributes, be32, text};
use std::collections::BTreeMap;
use std::io;

const FAMILY_ANY: u8 = 0;

impl Kernel {
    /// Reads the host's tables that may filter skep's packets, except skep's own.
    ///
    /// # Errors
    /// A system call failed.
    pub fn filters(&mut self) -> io::Result<BTreeMap<TableId, ObservedTable>> {
        let matters =
            |chains: &ObservedTable| chains.iter().any(|(name, chain)| is_relevant_chain(name, chain.hook.as_ref()));
        read_host_tables(&mut self.host.netfilter, matters)
    }

    /// Reads all of the host's own tables with their sets, which may be large.
    ///
    /// # Errors
    /// A system call failed.
    pub fn ruleset(&mut self) -> io::Result<Ruleset> {
        let socket = &mut self.host.netfilter;
        let mut ruleset = Ruleset::new();
        for (id, chains) in read_host_tables(socket, |_| true)? {
            let sets = read_sets(socket, &id)?;
            ruleset.insert(id, HostTable { chains, sets });
        }
        Ok(ruleset)
    }

    /// Applies changes to one of the host's tables atomically.
    ///
    /// # Errors
    /// The kernel rejected a change.
    pub fn change_filter(&mut self, table: &TableId, changes: &[Change]) -> io::Result<()> {
        apply(&mut self.host.netfilter, table, changes)
    }
}

fn read_host_tables(
    socket: &mut Socket,
    matters: fn(&ObservedTable) -> bool,
) -> io::Result<BTreeMap<TableId, ObservedTable>> {
    let mut tables: BTreeMap<TableId, ObservedTable> = BTreeMap::new();
    for response in socket.dump(&request(FAMILY_ANY, GET_CHAIN, 0, &Attrs::new()))? {
        if let Some((table, name, chain)) = parse_chain(&response) {
            tables.entry(table).or_default().insert(name, chain);
        }
    }
    tables.retain(|_, chains| matters(chains));
    for (table, chains) in &mut tables {
        let mut which = Attrs::new();
        which.text(1, &table.name);
        for response in socket.dump(&request(table.family, GET_RULE, 0, &which))? {
            let found = attributes(&response.body, HEADER);
            let chain = found.get(&2).and_then(|name| chains.get_mut(&text(name)));
            // Older kernels also return rules of other tables.
            let matches_task_image = found.get(&1).is_some_and(|name| text(name) == table.name);
            let handle = found.get(&3).and_then(|handle| Some(u64::from_be_bytes(handle.get(..8)?.try_into().ok()?)));
            if let (Some(chain), Some(handle), true) = (chain, handle, matches_task_image) {
                chain.rules.push((handle, Rule(found.get(&4).map(|rule| rule.to_vec()).unwrap_or_default())));
            }
        }
    }
    Ok(tables)
}

fn read_sets(socket: &mut Socket, table: &TableId) -> io::Result<BTreeMap<String, HostSet>> {
    let mut dump = |kind: u16, set: Option<&str>| {
        let mut which = Attrs::new();
        which.text(1, &table.name);
        if let Some(set) = set {
            which.text(2, set);
        }
        match socket.dump(&request(table.family, kind, 0, &which)) {
            // The set or table was deleted meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            responses => responses,
        }
    };
    let mut sets = BTreeMap::new();
    for response in dump(GET_SET, None)? {
        let found = attributes(&response.body, HEADER);
        let Some(name) = found.get(&2).map(|name| text(name)) else { continue };
        let number = |kind: u16| found.get(&kind).and_then(|value| be32(value)).unwrap_or_default();
        let mut set = HostSet::new(number(3), number(5));
        for response in dump(GET_ELEMENT, Some(&name))? {
            let elements = attributes(&response.body, HEADER).get(&3).copied().unwrap_or_default();
            attribute_list(elements).into_iter().for_each(|(_, element)| set.add(element));
        }
        sets.insert(name, set);
    }
    Ok(sets)
}

fn parse_chain(response: &Response) -> Option<(TableId, String, ObservedChain)> {
    let found = attributes(&response.body, HEADER);
    let table = TableId { family: *response.body.first()?, name: text(found.get(&1)?) };
    let is_known = [FAMILY_INET, Family::V4.number(), Family::V6.number()].contains(&table.family);
    if !is_known || table.name == TABLE {
        return None;
    }
    let drops = found.get(&5).and_then(|policy| be32(policy)) == Some(VERDICT_DROP);
    Some((table, text(found.get(&3)?), ObservedChain { hook: parse_hook(&found), drops, rules: Vec::new() }))
}

fn apply(socket: &mut Socket, table: &TableId, changes: &[Change]) -> io::Result<()> {
    let requests: Vec<Request> = changes.iter().map(|change| encode(table, change)).collect();
    socket.transact(&batch_delimiter(BATCH_BEGIN), &requests, &batch_delimiter(BATCH_END))
}

fn encode(table: &TableId, change: &Change) -> Request {
    let mut a = Attrs::new();
    a.text(1, &table.name);
    let (kind, flags) = match change {
        Change::AddChain(name) => {
            a.text(3, name);
            (NEW_CHAIN, CREATE)
        }
        Change::DeleteChain(name) => {
            a.text(3, name);
            (DELETE_CHAIN, 0)
        }
        Change::FlushChain(name) => {
            a.text(2, name);
            (DELETE_RULE, 0)
        }
        Change::DeleteRule { chain, handle } => {
            a.text(2, chain).bytes(3, &handle.to_be_bytes());
            (DELETE_RULE, 0)
        }
        Change::AddRule { chain, rule } | Change::InsertRule { chain, before: None, rule } => {
            a.text(2, chain).nest(4, |list| list.0.extend_from_slice(&rule.0));
            (NEW_RULE, CREATE | APPEND)
        }
        Change::InsertRule { chain, before: Some(handle), rule } => {
            a.text(2, chain).nest(4, |list| list.0.extend_from_slice(&rule.0)).bytes(6, &handle.to_be_bytes());
            (NEW_RULE, CREATE)
        }
    };
    request(table.family, kind, flags, &a)
}

fn request(family: u8, kind: u16, flags: u16, attrs: &Attrs) -> Request {
    Request::new(SUBSYSTEM | kind, flags, &[family, 0, 0, 0], attrs)
}
