//! Certificates of HTTPS routes, from Debian's pebble, with Knot as the DNS server.

mod authority;
pub(super) mod challenges;
pub(super) mod orders;
pub(super) mod own;
pub(super) mod records;
