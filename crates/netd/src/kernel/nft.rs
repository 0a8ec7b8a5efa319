//! nftables over netlink: applies a list of changes as one transaction and reads a
//! table back.

use crate::kernel::netlink::{APPEND, CREATE, NetlinkRequest, NetlinkResponse, NetlinkSocket};
use crate::nft::expression::{Rule, Verdict};
use crate::nft::set_userdata;
use crate::nft::table::{
    BaseChainHook, Chain, NftChange, RECENT_MINUTES, Set, SetDataType, SetElementValue, SetKind, Table, TableFamily,
};
use crate::nlattr::{NetlinkAttrWriter, decode_string, decode_u32_be, parse_attribute_list, parse_attribute_map};
use std::collections::BTreeMap;
use std::io;

/// The name of skep's nftables tables in every namespace.
pub const TABLE: &str = "skep";

pub(super) const SUBSYSTEM: u16 = 10 << 8;
pub(super) const BATCH_BEGIN: u16 = 0x10;
pub(super) const BATCH_END: u16 = 0x11;
const NEW_TABLE: u16 = 0;
const DELETE_TABLE: u16 = 2;
pub(super) const NEW_CHAIN: u16 = 3;
pub(super) const GET_CHAIN: u16 = 4;
pub(super) const DELETE_CHAIN: u16 = 5;
pub(super) const NEW_RULE: u16 = 6;
pub(super) const GET_RULE: u16 = 7;
pub(super) const DELETE_RULE: u16 = 8;
pub(super) const NEW_SET: u16 = 9;
pub(super) const GET_SET: u16 = 10;
const DELETE_SET: u16 = 11;
pub(super) const NEW_ELEMENT: u16 = 12;
pub(super) const GET_ELEMENT: u16 = 13;
pub(super) const DELETE_ELEMENT: u16 = 14;
const GET_TABLE: u16 = 1;

pub(super) const FAMILY_INET: u8 = 1;
const FAMILY_BRIDGE: u8 = 7;
const SET_FLAG_ANONYMOUS: u32 = 1;
const SET_FLAG_MAP: u32 = 8;
pub(super) const SET_FLAG_TIMEOUT: u32 = 0x10;
const SET_FLAG_DYNAMIC: u32 = 0x20;
/// Maximum number of elements in a dynamic nftables set, to which rules add keys from packets.
const RECENT_ELEMENTS_MAX: u32 = 4096;
const TYPE_VERDICT: u32 = 0xffff_ff00;
pub(super) const HEADER: usize = 4;
/// Maximum number of set elements per netlink message. Longer lists are split, because a netlink attribute holds at
/// most 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 500;

pub(super) const VERDICT_DROP: u32 = 0;
const VERDICT_ACCEPT: u32 = 1;
const VERDICT_JUMP: u32 = 0xffff_fffd;
const VERDICT_GOTO: u32 = 0xffff_fffc;

/// Applies all changes in one atomic transaction.
///
/// # Errors
/// The first error that the kernel reports.
pub fn apply_nft_transaction(socket: &mut NetlinkSocket, family: TableFamily, changes: &[NftChange]) -> io::Result<()> {
    let requests: Vec<_> =
        changes.iter().enumerate().flat_map(|(index, change)| encode_change((family, TABLE), index, change)).collect();
    socket.send_transaction(&batch_delimiter(BATCH_BEGIN), &requests, &batch_delimiter(BATCH_END))
}

/// Reads skep's table, or returns `None` if it does not exist.
///
/// # Errors
/// A system call failed.
pub fn read_skep_table(socket: &mut NetlinkSocket, family: TableFamily) -> io::Result<Option<Table>> {
    let mut name = NetlinkAttrWriter::new();
    name.put_string(1, TABLE);
    match socket.query_one(&nftables_request(family, GET_TABLE, 0, &name)) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    }
    let mut table = Table::default();
    for response in socket.dump(&nftables_request(family, GET_CHAIN, 0, &name))? {
        if let Some((name, chain)) = parse_chain(&response) {
            table.chains.insert(name, chain);
        }
    }
    for response in socket.dump(&nftables_request(family, GET_RULE, 0, &name))? {
        let found = parse_attribute_map(&response.body, HEADER);
        if let (Some(TABLE), Some(chain), Some(rule)) =
            (found.get(&1).map(|t| decode_string(t)).as_deref(), found.get(&2), found.get(&4))
            && let Some(chain) = table.chains.get_mut(&decode_string(chain))
        {
            chain.rules.push(Rule(rule.to_vec()));
        }
    }
    for response in socket.dump(&nftables_request(family, GET_SET, 0, &name))? {
        let Some((set_name, mut set)) = parse_set(&response) else { continue };
        let mut which = NetlinkAttrWriter::new();
        which.put_string(1, TABLE).put_string(2, &set_name);
        for response in socket.dump(&nftables_request(family, GET_ELEMENT, 0, &which))? {
            parse_set_elements(&response, &mut set);
        }
        table.sets.insert(set_name, set);
    }
    Ok(Some(table))
}

pub(super) fn nftables_request(
    family: TableFamily,
    kind: u16,
    flags: u16,
    attrs: &NetlinkAttrWriter,
) -> NetlinkRequest {
    let family = match family {
        TableFamily::Inet => FAMILY_INET,
        TableFamily::Bridge => FAMILY_BRIDGE,
    };
    NetlinkRequest::new(SUBSYSTEM | kind, flags, &[family, 0, 0, 0], attrs)
}

pub(super) fn batch_delimiter(kind: u16) -> NetlinkRequest {
    NetlinkRequest::new(kind, 0, &[0, 0, 0, 10], &NetlinkAttrWriter::new())
}

/// Encodes a change to `table`. Changes to set elements always apply to [`TABLE`].
pub(super) fn encode_change(
    (family, table): (TableFamily, &str),
    index: usize,
    change: &NftChange,
) -> Vec<NetlinkRequest> {
    let mut a = NetlinkAttrWriter::new();
    a.put_string(1, table);
    match change {
        NftChange::DeleteTable => vec![nftables_request(family, DELETE_TABLE, 0, &a)],
        NftChange::AddTable => vec![nftables_request(family, NEW_TABLE, CREATE, &a)],
        NftChange::AddSet { name, key, kind } => {
            a.put_string(2, name).put_be32(4, key.number).put_be32(5, key.length);
            match kind {
                SetKind::Set => a.put_be32(3, 0),
                SetKind::Map(data) => a.put_be32(3, SET_FLAG_MAP).put_be32(6, data.number).put_be32(7, data.length),
                SetKind::VerdictMap => a.put_be32(3, SET_FLAG_MAP).put_be32(6, TYPE_VERDICT),
                SetKind::Recent => {
                    let timeout_ms = RECENT_MINUTES * 60_000;
                    a.put_be32(3, SET_FLAG_TIMEOUT | SET_FLAG_DYNAMIC).put_bytes(11, &timeout_ms.to_be_bytes());
                    a.put_nested(9, |description| {
                        description.put_be32(1, RECENT_ELEMENTS_MAX);
                    })
                }
            };
            let notes = set_userdata::encode_set_userdata(name, *key, *kind);
            if !notes.is_empty() {
                a.put_bytes(13, &notes);
            }
            // The set ID is used only by rules in the same batch, and skep's rules refer to sets by name.
            a.put_be32(10, u32::try_from(index).unwrap_or_default() + 1);
            vec![nftables_request(family, NEW_SET, CREATE, &a)]
        }
        NftChange::AddChain { name, hook } => {
            a.put_string(3, name);
            if let Some(hook) = hook {
                a.put_nested(4, |h| {
                    h.put_be32(1, hook.hook).put_bytes(2, &hook.priority.to_be_bytes());
                });
                a.put_be32(5, VERDICT_ACCEPT).put_string(7, &hook.chain_type);
            }
            vec![nftables_request(family, NEW_CHAIN, CREATE, &a)]
        }
        NftChange::FlushChain { name } => {
            a.put_string(2, name);
            vec![nftables_request(family, DELETE_RULE, 0, &a)]
        }
        NftChange::AddRule { chain, rule } => {
            a.put_string(2, chain).put_nested(4, |list| list.0.extend_from_slice(&rule.0));
            vec![nftables_request(family, NEW_RULE, CREATE | APPEND, &a)]
        }
        NftChange::DeleteElements { set, elements } => encode_set_elements((family, DELETE_ELEMENT, 0), set, elements),
        NftChange::AddElements { set, elements } => encode_set_elements((family, NEW_ELEMENT, CREATE), set, elements),
        NftChange::DeleteChain { name } => {
            a.put_string(3, name);
            vec![nftables_request(family, DELETE_CHAIN, 0, &a)]
        }
        NftChange::DeleteSet { name } => {
            a.put_string(2, name);
            vec![nftables_request(family, DELETE_SET, 0, &a)]
        }
    }
}

fn encode_set_elements(
    (family, kind, flags): (TableFamily, u16, u16),
    set: &str,
    elements: &[(Vec<u8>, SetElementValue)],
) -> Vec<NetlinkRequest> {
    let encode_chunk = |chunk: &[(Vec<u8>, SetElementValue)]| {
        let mut a = NetlinkAttrWriter::new();
        a.put_string(1, TABLE).put_string(2, set).put_nested(3, |list| {
            for (key, value) in chunk {
                list.put_nested(1, |element| {
                    element.put_nested(1, |k| {
                        k.put_bytes(1, key);
                    });
                    match value {
                        SetElementValue::None => {}
                        SetElementValue::Data(data) => {
                            element.put_nested(2, |d| {
                                d.put_bytes(1, data);
                            });
                        }
                        SetElementValue::Verdict(verdict) => {
                            element.put_nested(2, |d| verdict.write_attrs(d));
                        }
                    }
                });
            }
        });
        nftables_request(family, kind, flags, &a)
    };
    elements.chunks(ELEMENTS_PER_MESSAGE).map(encode_chunk).collect()
}

fn parse_chain(response: &NetlinkResponse) -> Option<(String, Chain)> {
    let found = parse_attribute_map(&response.body, HEADER);
    if decode_string(found.get(&1)?) != TABLE {
        return None;
    }
    Some((decode_string(found.get(&3)?), Chain { hook: parse_hook(&found), rules: Vec::new() }))
}

/// Parses a base chain's type, hook and priority from its attributes.
pub(super) fn parse_hook(chain: &BTreeMap<u16, &[u8]>) -> Option<BaseChainHook> {
    let hook = parse_attribute_map(chain.get(&4)?, 0);
    let priority = i32::from_be_bytes(hook.get(&2)?.get(..4)?.try_into().ok()?);
    Some(BaseChainHook { chain_type: decode_string(chain.get(&7)?), hook: decode_u32_be(hook.get(&1)?)?, priority })
}

fn parse_set(response: &NetlinkResponse) -> Option<(String, Set)> {
    let found = parse_attribute_map(&response.body, HEADER);
    let flags = found.get(&3).and_then(|flags| decode_u32_be(flags)).unwrap_or_default();
    // An anonymous set belongs to a rule added with `nft`. It cannot be changed and is deleted with that rule.
    if decode_string(found.get(&1)?) != TABLE || flags & SET_FLAG_ANONYMOUS != 0 {
        return None;
    }
    let key = SetDataType { number: decode_u32_be(found.get(&4)?)?, length: decode_u32_be(found.get(&5)?)? };
    let kind = match found.get(&6).and_then(|number| decode_u32_be(number)) {
        None if flags & SET_FLAG_DYNAMIC != 0 => SetKind::Recent,
        None => SetKind::Set,
        Some(TYPE_VERDICT) => SetKind::VerdictMap,
        Some(number) => SetKind::Map(SetDataType { number, length: decode_u32_be(found.get(&7)?)? }),
    };
    Some((decode_string(found.get(&2)?), Set::new(key, kind)))
}

fn parse_set_elements(response: &NetlinkResponse, set: &mut Set) {
    let found = parse_attribute_map(&response.body, HEADER);
    for (_, element) in parse_attribute_list(found.get(&3).copied().unwrap_or_default()) {
        let element = parse_attribute_map(element, 0);
        let Some(key) = element.get(&1).and_then(|key| parse_attribute_map(key, 0).get(&1).copied()) else { continue };
        let value = element.get(&2).map_or(Some(SetElementValue::None), |data| parse_element_value(data));
        if let Some(value) = value {
            set.elements.insert(key.to_vec(), value);
        }
    }
}

fn parse_element_value(data: &[u8]) -> Option<SetElementValue> {
    let data = parse_attribute_map(data, 0);
    if let Some(bytes) = data.get(&1) {
        return Some(SetElementValue::Data(bytes.to_vec()));
    }
    let verdict = parse_attribute_map(data.get(&2)?, 0);
    let chain = verdict.get(&2).map(|chain| decode_string(chain));
    let verdict = match (decode_u32_be(verdict.get(&1)?)?, chain) {
        (VERDICT_ACCEPT, _) => Verdict::Accept,
        (VERDICT_DROP, _) => Verdict::Drop,
        (VERDICT_JUMP, Some(chain)) => Verdict::Jump(chain),
        (VERDICT_GOTO, Some(chain)) => Verdict::Goto(chain),
        _ => return None,
    };
    Some(SetElementValue::Verdict(verdict))
}
