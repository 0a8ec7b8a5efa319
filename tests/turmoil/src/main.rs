//! Runs real managers, with real Raft, gRPC and TLS, on a simulated network and clock where links break and machines
//! lose power. A seed determines every event.
//!
//! The hosts are managers ([`manager`]) with clients that write through them ([`writer`]), and agents that run no
//! containers ([`agent`]). The [`world`] steps them, injects [`faults`], checks invariants ([`check`], [`logs`]), then
//! heals everything and waits for the swarm to converge. Each process runs one seed ([`runner`]).
//!
//! All of this needs a separate build (`--cfg skep_simulated`). Without that flag, this program only creates that build
//! and runs it.

#![allow(clippy::print_stdout, reason = "this is a program for people")]

#[cfg(all(skep_simulated, not(tokio_unstable)))]
compile_error!("without --cfg tokio_unstable a seed does not decide what tokio does first");

#[cfg(skep_simulated)]
mod agent;
#[cfg(skep_simulated)]
mod check;
#[cfg(skep_simulated)]
mod disk;
#[cfg(skep_simulated)]
mod faults;
#[cfg(not(skep_simulated))]
mod launch;
#[cfg(skep_simulated)]
mod logs;
#[cfg(skep_simulated)]
mod manager;
#[cfg(skep_simulated)]
mod oracle;
#[cfg(skep_simulated)]
mod os;
#[cfg(skep_simulated)]
mod runner;
#[cfg(skep_simulated)]
mod shared;
#[cfg(skep_simulated)]
mod world;
#[cfg(skep_simulated)]
mod writer;

#[cfg(not(skep_simulated))]
fn main() -> std::process::ExitCode {
    launch::run()
}

#[cfg(skep_simulated)]
fn main() -> anyhow::Result<()> {
    runner::run()
}
