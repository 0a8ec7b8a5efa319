//! The settings of HTTPS routes. Unless a scenario says otherwise, the app runs on `h2`, and every check goes through
//! that node and through `h1`.

pub(super) mod access;
mod common;
pub(super) mod diagnosis;
pub(super) mod fronts;
pub(super) mod rewriting;
pub(super) mod sharing;
pub(super) mod traefik;
