//! Finds the families of generic netlink.

use crate::kernel::netlink::{NetlinkRequest, NetlinkSocket};
use crate::nlattr::{NetlinkAttrWriter, parse_attribute_map};
use std::io;

const GENERIC_CONTROL: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;
const CONTROL_HEADER: usize = 4;

/// Returns the id of a family, or `None` if the kernel lacks it. May load its module.
pub(super) fn resolve_family(socket: &mut NetlinkSocket, name: &str) -> io::Result<Option<u16>> {
    let mut a = NetlinkAttrWriter::new();
    a.put_string(FAMILY_NAME, name);
    let response = match socket.query_one(&NetlinkRequest::new(GENERIC_CONTROL, 0, &[GET_FAMILY, 1, 0, 0], &a)) {
        Ok(response) => response,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let number = |body: &[u8]| -> Option<u16> {
        let found = parse_attribute_map(body, CONTROL_HEADER);
        Some(u16::from_ne_bytes(found.get(&FAMILY_ID)?.get(..2)?.try_into().ok()?))
    };
    Ok(response.and_then(|response| number(&response.body)))
}
