//! Rules for the tunnels of encrypted networks. Outgoing packets get the mark that selects IPsec encryption
//! ([`crate::ipsec`]), and incoming unencrypted packets are dropped. Inside the WireGuard link neither is needed.

use super::{PRIORITY_LAST, PRIORITY_MANGLE};
use crate::ipsec::MARK;
use crate::nft::expression::{PROTOCOL_UDP, Rule, Verdict};
use crate::nft::table::{Chain, HOOK_INPUT, HOOK_OUTPUT, Table};
use crate::wireguard::LINK_DEVICE;

/// The VNI and UDP port that identify a tunnel's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelId {
    pub vni: u32,
    /// UDP port used by both ends of the tunnel.
    pub port: u16,
}

pub(super) fn add_encryption_rules(tunnels: &[TunnelId], has_ipsec: bool, table: &mut Table) {
    if tunnels.is_empty() {
        return;
    }
    let of =
        |tunnel: &TunnelId| Rule::new().protocol_is(PROTOCOL_UDP).destination_port_is(tunnel.port).vni_is(tunnel.vni);
    let mark = |tunnel| {
        let plain = of(tunnel).oif_is_not(LINK_DEVICE);
        if has_ipsec {
            plain.load_immediate(0, &MARK.to_ne_bytes()).set_mark()
        } else {
            plain.with_verdict(&Verdict::Drop)
        }
    };
    let refuse = |tunnel| {
        let plain = of(tunnel).iif_is_not(LINK_DEVICE);
        let refused = if has_ipsec { plain.match_unencrypted() } else { plain };
        refused.with_verdict(&Verdict::Drop)
    };
    let out = tunnels.iter().map(mark).collect();
    let back = tunnels.iter().map(refuse).collect();
    // Changing the mark makes the kernel repeat the route lookup, including the IPsec policy lookup. The chain runs
    // last, because a host rule that changed the mark afterwards would send the packet unencrypted.
    table.chains.insert("encrypted_out".into(), Chain::new_base("route", HOOK_OUTPUT, PRIORITY_LAST, out));
    table.chains.insert("encrypted_in".into(), Chain::new_base("filter", HOOK_INPUT, PRIORITY_MANGLE, back));
}
