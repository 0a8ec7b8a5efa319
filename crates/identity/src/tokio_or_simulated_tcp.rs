//! The TCP types for all traffic between nodes: tokio's, or turmoil's simulated ones in a build with `--cfg
//! skep_simulated` (see `tests/turmoil`).

#[cfg(not(skep_simulated))]
pub use tokio::net::{TcpListener, TcpStream};
#[cfg(skep_simulated)]
pub use turmoil::net::{TcpListener, TcpStream};
