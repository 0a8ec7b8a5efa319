//! A gate in a container's network namespace, which lets traffic pass only for a limited time. The kernel closes it, so
//! it holds even if the process that opened it hangs or dies.

use super::netlink::{CREATE, NetlinkRequest, NetlinkSocket};
use super::netns::NetworkNamespace;
use super::nft::{
    BATCH_BEGIN, BATCH_END, DELETE_ELEMENT, NEW_ELEMENT, NEW_SET, SET_FLAG_TIMEOUT, batch_delimiter, encode_change,
    nftables_request,
};
use crate::nft::expression::{Rule, Verdict};
use crate::nft::table::{BaseChainHook, HOOK_POSTROUTING, HOOK_PREROUTING, NftChange, SetDataType, TableFamily};
use crate::nlattr::NetlinkAttrWriter;
use nix::libc::NETLINK_NETFILTER;
use std::io;
use std::time::Duration;

/// A table of its own, so that netd's reconciliation leaves it alone.
const TABLE: &str = "skep-lease";
/// The gate is open while this set has its only element.
const SET: &str = "open";
const KEY: [u8; 4] = [0; 4];
/// Before connection tracking.
const PRIORITY: i32 = -450;

/// Installs the gate if it is missing. It lets traffic pass for `duration` from now, and blocks all but loopback
/// traffic afterwards.
///
/// # Errors
/// The kernel refuses the change.
pub fn open_gate_for(namespace: &NetworkNamespace, duration: Duration) -> io::Result<()> {
    let mut requests = encode(&[NftChange::AddTable]);
    requests.push(set_request(NEW_SET, CREATE, |set| {
        let key = SetDataType::MARK;
        set.put_be32(3, SET_FLAG_TIMEOUT).put_be32(4, key.number).put_be32(5, key.length).put_be32(10, 1);
    }));
    requests.extend(encode(&chain("in", HOOK_PREROUTING, Rule::new().iif_is("lo"))));
    requests.extend(encode(&chain("out", HOOK_POSTROUTING, Rule::new().oif_is("lo"))));
    // Without a list of elements, this empties the set. Older kernels cannot change an element's timeout.
    requests.push(set_request(DELETE_ELEMENT, 0, |_| {}));
    // A timeout of zero would mean none, and the kernel rounds to its ticks.
    let timeout_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    if timeout_ms >= 10 {
        requests.push(set_request(NEW_ELEMENT, CREATE, |set| {
            set.put_nested(3, |list| {
                list.put_nested(1, |element| {
                    element.put_nested(1, |key| _ = key.put_bytes(1, &KEY)).put_bytes(4, &timeout_ms.to_be_bytes());
                });
            });
        }));
    }
    send(namespace, &requests)
}

/// Removes the gate, if there is one.
///
/// # Errors
/// The kernel refuses the change.
pub fn remove_gate(namespace: &NetworkNamespace) -> io::Result<()> {
    send(namespace, &encode(&[NftChange::AddTable, NftChange::DeleteTable]))
}

fn chain(name: &str, hook: u32, loopback: Rule) -> Vec<NftChange> {
    let hook = Some(BaseChainHook { chain_type: "filter".into(), hook, priority: PRIORITY });
    let rules = [
        loopback.with_verdict(&Verdict::Accept),
        Rule::new().load_immediate(0, &KEY).in_set(SET).with_verdict(&Verdict::Accept),
        Rule::new().with_verdict(&Verdict::Drop),
    ];
    let start = [NftChange::AddChain { name: name.into(), hook }, NftChange::FlushChain { name: name.into() }];
    start.into_iter().chain(rules.map(|rule| NftChange::AddRule { chain: name.into(), rule })).collect()
}

fn encode(changes: &[NftChange]) -> Vec<NetlinkRequest> {
    changes.iter().flat_map(|change| encode_change((TableFamily::Inet, TABLE), 0, change)).collect()
}

fn set_request(kind: u16, flags: u16, fill: impl FnOnce(&mut NetlinkAttrWriter)) -> NetlinkRequest {
    let mut attributes = NetlinkAttrWriter::new();
    attributes.put_string(1, TABLE).put_string(2, SET);
    fill(&mut attributes);
    nftables_request(TableFamily::Inet, kind, flags, &attributes)
}

fn send(namespace: &NetworkNamespace, requests: &[NetlinkRequest]) -> io::Result<()> {
    let mut socket = namespace.run_inside_netns(|| NetlinkSocket::open(NETLINK_NETFILTER))?;
    socket.send_transaction(&batch_delimiter(BATCH_BEGIN), requests, &batch_delimiter(BATCH_END))
}
