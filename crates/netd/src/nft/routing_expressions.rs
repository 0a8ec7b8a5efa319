//! nftables expressions for a packet's interfaces, route, marks and conntrack entry.

use crate::nft::expression::{BASE_LINK, BASE_TRANSPORT, Rule, encode_interface_name, offset_to_register_number};

pub(crate) const META_MARK: u32 = 3;
pub(crate) const META_IIF: u32 = 4;
pub(crate) const META_OIF: u32 = 5;
pub(crate) const META_IIFTYPE: u32 = 8;
const META_IIFKIND: u32 = 26;
const META_OIFKIND: u32 = 27;
pub(crate) const LINK_ETHERNET: u16 = 1;

const CT_DIRECTION: u32 = 1;
const CT_MARK: u32 = 3;
const CT_ZONE: u32 = 17;
const ORIGINAL: u8 = 0;
const REPLY: u8 = 1;

const FIB_RESULT_LINK: u32 = 1;
pub(crate) const FIB_RESULT_ADDRESS_TYPE: u32 = 3;
pub(crate) const FIB_SOURCE: u32 = 1;
pub(crate) const FIB_DESTINATION: u32 = 2;
pub(crate) const FIB_INPUT_LINK: u32 = 8;
pub(crate) const FIB_PRESENT: u32 = 32;
pub(crate) const ADDRESS_TYPE_LOCAL: u32 = 2;

const DYNSET_UPDATE: u32 = 1;
/// Offset of the VNI from the start of the UDP header.
const VNI_OFFSET: u32 = 8 + 4;

impl Rule {
    pub fn iif_is_bridge(self) -> Self {
        self.load_meta(META_IIFKIND, 0).compare_register(true, &encode_interface_name("bridge"))
    }

    pub fn oif_is_bridge(self) -> Self {
        self.load_meta(META_OIFKIND, 0).compare_register(true, &encode_interface_name("bridge"))
    }

    /// Matches packets without an input link: in postrouting, the host's own packets and bridged frames.
    pub fn has_no_iif(self) -> Self {
        self.load_meta(META_IIF, 0).compare_register(true, &[0; 4])
    }

    /// Matches packets without an output link, as in the input hook.
    pub fn has_no_oif(self) -> Self {
        self.load_meta(META_OIF, 0).compare_register(true, &[0; 4])
    }

    /// Matches packets from an Ethernet link. Put this before a MAC address match in an `inet` table; otherwise `nft
    /// list` prints the rule in a form that `nft -f` cannot load.
    pub fn iif_is_ethernet(self) -> Self {
        self.load_meta(META_IIFTYPE, 0).compare_register(true, &LINK_ETHERNET.to_ne_bytes())
    }

    /// Loads the frame's source MAC address into the first nftables register.
    pub fn load_ethernet_source(self) -> Self {
        self.iif_is_ethernet().load_payload(BASE_LINK, 6, 6, 0)
    }

    /// Loads a VXLAN packet's VNI into the first nftables register. The rule must already match UDP and the VXLAN port.
    pub fn load_vni(self) -> Self {
        self.load_payload(BASE_TRANSPORT, VNI_OFFSET, 3, 0)
    }

    /// Matches packets addressed to a local address of this namespace.
    pub fn destination_is_local(self) -> Self {
        self.load_fib_result(FIB_RESULT_ADDRESS_TYPE, FIB_DESTINATION)
            .compare_register(true, &ADDRESS_TYPE_LOCAL.to_ne_bytes())
    }

    pub fn source_is_not_local(self) -> Self {
        self.load_fib_result(FIB_RESULT_ADDRESS_TYPE, FIB_SOURCE)
            .compare_register(false, &ADDRESS_TYPE_LOCAL.to_ne_bytes())
    }

    /// Matches packets that fail the reverse path check: no route to the source address uses the input interface. Only
    /// valid in prerouting.
    pub fn fails_reverse_path_check(self) -> Self {
        self.load_fib_result(FIB_RESULT_LINK, FIB_SOURCE | FIB_INPUT_LINK | FIB_PRESENT).compare_register(true, &[0; 4])
    }

    fn load_fib_result(self, result: u32, flags: u32) -> Self {
        self.push_expression("fib", |a| {
            a.put_be32(1, offset_to_register_number(0)).put_be32(2, result).put_be32(3, flags);
        })
    }

    /// Matches packets whose mark equals `value` in the bits of `mask`.
    pub fn mark_is(self, value: u32, mask: u32) -> Self {
        self.load_meta(META_MARK, 0).bitwise_and(&mask.to_ne_bytes()).compare_register(true, &value.to_ne_bytes())
    }

    /// Matches packets with a non-zero mark.
    pub fn mark_is_nonzero(self) -> Self {
        self.load_meta(META_MARK, 0).compare_register(false, &[0; 4])
    }

    /// Sets the packet mark to the value in the first nftables register.
    pub fn set_mark(self) -> Self {
        self.push_expression("meta", |a| {
            a.put_be32(3, offset_to_register_number(0)).put_be32(2, META_MARK);
        })
    }

    /// Sets the masked bits of the packet's mark and keeps the others.
    pub fn set_mark_bits(self, value: u32, mask: u32) -> Self {
        self.load_meta(META_MARK, 0).bitwise_and_xor(&(!mask).to_ne_bytes(), &value.to_ne_bytes()).set_mark()
    }

    /// Sets the connection mark to the value in the first nftables register.
    pub fn set_connection_mark(self) -> Self {
        self.push_expression("ct", |a| {
            a.put_be32(4, offset_to_register_number(0)).put_be32(2, CT_MARK);
        })
    }

    /// Matches packets in the original direction of their connection.
    pub fn ct_direction_is_original(self) -> Self {
        self.ct_direction_is(ORIGINAL)
    }

    /// Matches packets in the reply direction of their connection.
    pub fn ct_direction_is_reply(self) -> Self {
        self.ct_direction_is(REPLY)
    }

    fn ct_direction_is(self, direction: u8) -> Self {
        self.push_expression("ct", |a| {
            a.put_be32(1, offset_to_register_number(0)).put_be32(2, CT_DIRECTION);
        })
        .compare_register(true, &[direction])
    }

    /// Loads the conntrack zone set by [`Rule::set_ct_original_zone`] into the first nftables register. The rule does
    /// not match if the connection's zone applies to both directions, because skep never sets such a zone.
    pub fn load_ct_original_zone(self) -> Self {
        self.load_ct_zone(REPLY).compare_register(true, &[0; 2]).load_ct_zone(ORIGINAL)
    }

    fn load_ct_zone(self, direction: u8) -> Self {
        self.push_expression("ct", |a| {
            a.put_be32(1, offset_to_register_number(0)).put_be32(2, CT_ZONE).put_u8(3, direction);
        })
    }

    /// Adds the key in the first nftables register to the dynamic set `set`, which holds recently seen keys. The rule
    /// stops if the set is full.
    pub fn add_to_dynamic_set(self, set: &str) -> Self {
        self.push_expression("dynset", |a| {
            a.put_string(1, set).put_be32(3, DYNSET_UPDATE).put_be32(4, offset_to_register_number(0));
        })
    }
}
