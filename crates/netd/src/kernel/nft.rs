//! nftables over netlink: applies a list of changes as one transaction and reads a
//! table back.

use crate::kernel::netlink::{APPEND, CREATE, Request, Response, Socket};
use crate::nft::expression::{Rule, Verdict};
use crate::nft::set_userdata;
use crate::nft::table::{Chain, Change, DataType, Hook, RECENT_MINUTES, Set, SetKind, Table, TableFamily, Value};
use crate::nlattr::{Attrs, attribute_list, attributes, be32, text};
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
const NEW_SET: u16 = 9;
pub(super) const GET_SET: u16 = 10;
const DELETE_SET: u16 = 11;
const NEW_ELEMENT: u16 = 12;
pub(super) const GET_ELEMENT: u16 = 13;
const DELETE_ELEMENT: u16 = 14;
const GET_TABLE: u16 = 1;

pub(super) const FAMILY_INET: u8 = 1;
const FAMILY_BRIDGE: u8 = 7;
const SET_FLAG_ANONYMOUS: u32 = 1;
const SET_FLAG_MAP: u32 = 8;
const SET_FLAG_TIMEOUT: u32 = 0x10;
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
pub fn apply(socket: &mut Socket, family: TableFamily, changes: &[Change]) -> io::Result<()> {
    let requests: Vec<_> =
        changes.iter().enumerate().flat_map(|(index, change)| encode(family, index, change)).collect();
    socket.transact(&batch_delimiter(BATCH_BEGIN), &requests, &batch_delimiter(BATCH_END))
}

/// Reads skep's table, or returns `None` if it does not exist.
///
/// # Errors
/// A system call failed.
pub fn read_table(socket: &mut Socket, family: TableFamily) -> io::Result<Option<Table>> {
    let mut name = Attrs::new();
    name.text(1, TABLE);
    match socket.ask(&request(family, GET_TABLE, 0, &name)) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    }
    let mut table = Table::default();
    for response in socket.dump(&request(family, GET_CHAIN, 0, &name))? {
        if let Some((name, chain)) = parse_chain(&response) {
            table.chains.insert(name, chain);
        }
    }
    for response in socket.dump(&request(family, GET_RULE, 0, &name))? {
        let found = attributes(&response.body, HEADER);
        if let (Some(TABLE), Some(chain), Some(rule)) =
            (found.get(&1).map(|t| text(t)).as_deref(), found.get(&2), found.get(&4))
            && let Some(chain) = table.chains.get_mut(&text(chain))
        {
            chain.rules.push(Rule(rule.to_vec()));
        }
    }
    for response in socket.dump(&request(family, GET_SET, 0, &name))? {
        let Some((set_name, mut set)) = parse_set(&response) else { continue };
        let mut which = Attrs::new();
        which.text(1, TABLE).text(2, &set_name);
        for response in socket.dump(&request(family, GET_ELEMENT, 0, &which))? {
            read_elements(&response, &mut set);
        }
        table.sets.insert(set_name, set);
    }
    Ok(Some(table))
}

fn request(family: TableFamily, kind: u16, flags: u16, attrs: &Attrs) -> Request {
    let family = match family {
        TableFamily::Inet => FAMILY_INET,
        TableFamily::Bridge => FAMILY_BRIDGE,
    };
    Request::new(SUBSYSTEM | kind, flags, &[family, 0, 0, 0], attrs)
}

pub(super) fn batch_delimiter(kind: u16) -> Request {
    Request::new(kind, 0, &[0, 0, 0, 10], &Attrs::new())
}

fn encode(family: TableFamily, index: usize, change: &Change) -> Vec<Request> {
    let mut a = Attrs::new();
    a.text(1, TABLE);
    match change {
        Change::DeleteTable => vec![request(family, DELETE_TABLE, 0, &a)],
        Change::AddTable => vec![request(family, NEW_TABLE, CREATE, &a)],
        Change::AddSet { name, key, kind } => {
            a.text(2, name).be32(4, key.number).be32(5, key.length);
            match kind {
                SetKind::Set => a.be32(3, 0),
                SetKind::Map(data) => a.be32(3, SET_FLAG_MAP).be32(6, data.number).be32(7, data.length),
                SetKind::VerdictMap => a.be32(3, SET_FLAG_MAP).be32(6, TYPE_VERDICT),
                SetKind::Recent => {
                    let timeout_ms = RECENT_MINUTES * 60_000;
                    a.be32(3, SET_FLAG_TIMEOUT | SET_FLAG_DYNAMIC).bytes(11, &timeout_ms.to_be_bytes());
                    a.nest(9, |description| {
                        description.be32(1, RECENT_ELEMENTS_MAX);
                    })
                }
            };
            let notes = set_userdata::user_data(name, *key, *kind);
            if !notes.is_empty() {
                a.bytes(13, &notes);
            }
            // The set ID is used only by rules in the same batch, and skep's rules refer to sets by name.
            a.be32(10, u32::try_from(index).unwrap_or_default() + 1);
            vec![request(family, NEW_SET, CREATE, &a)]
        }
        Change::AddChain { name, hook } => {
            a.text(3, name);
            if let Some(hook) = hook {
                a.nest(4, |h| {
                    h.be32(1, hook.hook).bytes(2, &hook.priority.to_be_bytes());
                });
                a.be32(5, VERDICT_ACCEPT).text(7, &hook.chain_type);
            }
            vec![request(family, NEW_CHAIN, CREATE, &a)]
        }
        Change::FlushChain { name } => {
            a.text(2, name);
            vec![request(family, DELETE_RULE, 0, &a)]
        }
        Change::AddRule { chain, rule } => {
            a.text(2, chain).nest(4, |list| list.0.extend_from_slice(&rule.0));
            vec![request(family, NEW_RULE, CREATE | APPEND, &a)]
        }
        Change::DeleteElements { set, elements } => encode_elements((family, DELETE_ELEMENT, 0), set, elements),
        Change::AddElements { set, elements } => encode_elements((family, NEW_ELEMENT, CREATE), set, elements),
        Change::DeleteChain { name } => {
            a.text(3, name);
            vec![request(family, DELETE_CHAIN, 0, &a)]
        }
        Change::DeleteSet { name } => {
            a.text(2, name);
            vec![request(family, DELETE_SET, 0, &a)]
        }
    }
}

fn encode_elements(
    (family, kind, flags): (TableFamily, u16, u16),
    set: &str,
    elements: &[(Vec<u8>, Value)],
) -> Vec<Request> {
    let encode_chunk = |chunk: &[(Vec<u8>, Value)]| {
        let mut a = Attrs::new();
        a.text(1, TABLE).text(2, set).nest(3, |list| {
            for (key, value) in chunk {
                list.nest(1, |element| {
                    element.nest(1, |k| {
                        k.bytes(1, key);
                    });
                    match value {
                        Value::None => {}
                        Value::Data(data) => {
                            element.nest(2, |d| {
                                d.bytes(1, data);
                            });
                        }
                        Value::Verdict(verdict) => {
                            element.nest(2, |d| verdict.write(d));
                        }
                    }
                });
            }
        });
        request(family, kind, flags, &a)
    };
    elements.chunks(ELEMENTS_PER_MESSAGE).map(encode_chunk).collect()
}

fn parse_chain(response: &Response) -> Option<(String, Chain)> {
    let found = attributes(&response.body, HEADER);
    if text(found.get(&1)?) != TABLE {
        return None;
    }
    Some((text(found.get(&3)?), Chain { hook: parse_hook(&found), rules: Vec::new() }))
}

/// Parses a base chain's type, hook and priority from its attributes.
pub(super) fn parse_hook(chain: &BTreeMap<u16, &[u8]>) -> Option<Hook> {
    let hook = attributes(chain.get(&4)?, 0);
    let priority = i32::from_be_bytes(hook.get(&2)?.get(..4)?.try_into().ok()?);
    Some(Hook { chain_type: text(chain.get(&7)?), hook: be32(hook.get(&1)?)?, priority })
}

fn parse_set(response: &Response) -> Option<(String, Set)> {
    let found = attributes(&response.body, HEADER);
    let flags = found.get(&3).and_then(|flags| be32(flags)).unwrap_or_default();
    // An anonymous set belongs to a rule added with `nft`. It cannot be changed and is deleted with that rule.
    if text(found.get(&1)?) != TABLE || flags & SET_FLAG_ANONYMOUS != 0 {
        return None;
    }
    let key = DataType { number: be32(found.get(&4)?)?, length: be32(found.get(&5)?)? };
    let kind = match found.get(&6).and_then(|number| be32(number)) {
        None if flags & SET_FLAG_DYNAMIC != 0 => SetKind::Recent,
        None => SetKind::Set,
        Some(TYPE_VERDICT) => SetKind::VerdictMap,
        Some(number) => SetKind::Map(DataType { number, length: be32(found.get(&7)?)? }),
    };
    Some((text(found.get(&2)?), Set::new(key, kind)))
}

fn read_elements(response: &Response, set: &mut Set) {
    let found = attributes(&response.body, HEADER);
    for (_, element) in attribute_list(found.get(&3).copied().unwrap_or_default()) {
        let element = attributes(element, 0);
        let Some(key) = element.get(&1).and_then(|key| attributes(key, 0).get(&1).copied()) else { continue };
        let value = element.get(&2).map_or(Some(Value::None), |data| parse_value(data));
        if let Some(value) = value {
            set.elements.insert(key.to_vec(), value);
        }
    }
}

fn parse_value(data: &[u8]) -> Option<Value> {
    let data = attributes(data, 0);
    if let Some(bytes) = data.get(&1) {
        return Some(Value::Data(bytes.to_vec()));
    }
    let verdict = attributes(data.get(&2)?, 0);
    let chain = verdict.get(&2).map(|chain| text(chain));
    let verdict = match (be32(verdict.get(&1)?)?, chain) {
        (VERDICT_ACCEPT, _) => Verdict::Accept,
        (VERDICT_DROP, _) => Verdict::Drop,
        (VERDICT_JUMP, Some(chain)) => Verdict::Jump(chain),
        (VERDICT_GOTO, Some(chain)) => Verdict::Goto(chain),
        _ => return None,
    };
    Some(Value::Verdict(verdict))
}
