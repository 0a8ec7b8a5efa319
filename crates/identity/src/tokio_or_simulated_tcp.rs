//! The TCP types for all traffic between nodes: tokio's, or turmoil's simulated ones in a build with `--cfg
//! skep_simulated` (see `tests/turmoil`).

#[cfg(not(skep_simulated))]
pub use tokio::net::{TcpListener, TcpStream};
#[cfg(skep_simulated)]
pub use turmoil::net::{TcpListener, TcpStream};

/// Connects with segments that fit the smallest MTU of IPv6, in both directions. A path that silently drops larger
/// packets then hangs no join and no session, which come before any measurement of that path.
#[cfg(not(skep_simulated))]
pub(crate) async fn connect_with_small_segments(address: &str) -> std::io::Result<TcpStream> {
    use nix::sys::socket::{setsockopt, sockopt};
    use tokio::net::{TcpSocket, lookup_host};

    const SEGMENT_BYTES_MAX: u32 = 1220;
    let connect = async |address: std::net::SocketAddr| {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        setsockopt(&socket, sockopt::TcpMaxSeg, &SEGMENT_BYTES_MAX)?;
        socket.connect(address).await
    };
    let mut failure = std::io::Error::other("the name has no address");
    for address in lookup_host(address).await? {
        match connect(address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

#[cfg(skep_simulated)]
pub(crate) async fn connect_with_small_segments(address: &str) -> std::io::Result<TcpStream> {
    TcpStream::connect(address).await
}
