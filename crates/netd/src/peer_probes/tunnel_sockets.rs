//! The packet sockets through which probes are sent, one on each network's tunnel link.

use super::scheduler::{FrameSender, OutgoingFrame};
use super::targets::ProbeTarget;
use crate::backend_health::TunnelPath;
use crate::kernel::netns::NetworkNamespace;
use crate::kernel::packet_socket::PacketSocket;
use crate::kernel_state::{MESH_TUNNEL, OVERLAY_TUNNEL};
use crate::probe_frames::{self, FRAME_BYTES_MAX, RECEIVE_FILTER, ReceivedFrame};
use nix::errno::Errno;
use skep_model::id::NetworkId;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

/// Maximum number of frames that are read from one socket on one tick.
const FRAMES_PER_TICK: usize = 1024;

struct TunnelSocket {
    /// The overlay's namespace, or `None` for the routing mesh, whose tunnel is in the host's.
    namespace: Option<PathBuf>,
    socket: Option<PacketSocket>,
    has_logged_failure: bool,
}

#[derive(Default)]
pub(super) struct TunnelSockets(BTreeMap<NetworkId, TunnelSocket>);

impl TunnelSockets {
    /// Keeps a socket for each network of `targets`. The others are closed, because a socket keeps its namespace alive.
    pub(super) fn set_networks(&mut self, targets: &BTreeMap<TunnelPath, ProbeTarget>, overlay_directory: &Path) {
        let networks: BTreeMap<_, _> = targets.iter().map(|(path, target)| (&path.network, &target.network)).collect();
        self.0.retain(|id, _| networks.contains_key(id));
        for (id, network) in networks {
            let namespace = (!network.is_mesh).then(|| overlay_directory.join(id.as_str()));
            self.0.entry(id.clone()).or_insert(TunnelSocket { namespace, socket: None, has_logged_failure: false });
        }
    }

    /// Opens the sockets that are missing, because their link is new or has been replaced.
    pub(super) fn open_missing_sockets(&mut self) {
        for (network, tunnel) in self.0.iter_mut().filter(|(_, tunnel)| tunnel.socket.is_none()) {
            match open_socket(tunnel.namespace.as_deref()) {
                Ok(socket) => tunnel.socket = socket,
                // The worker has not created the link yet.
                Err(error) if error.raw_os_error() == Some(nix::libc::ENODEV) => {}
                Err(error) => {
                    if !std::mem::replace(&mut tunnel.has_logged_failure, true) {
                        tracing::warn!(%network, %error, "cannot probe other nodes, so only the leader detects their loss");
                    }
                }
            }
        }
    }

    /// Returns the frames that have arrived, each with its network and source MAC address.
    pub(super) fn receive_pending_frames(&mut self) -> Vec<(NetworkId, [u8; 6], ReceivedFrame)> {
        let mut frames = Vec::new();
        let mut buffer = [0; FRAME_BYTES_MAX];
        for (network, tunnel) in &mut self.0 {
            for _ in 0..FRAMES_PER_TICK {
                let Some(socket) = &tunnel.socket else { break };
                match socket.receive(&mut buffer) {
                    Ok(Some(bytes)) => {
                        let decoded = probe_frames::decode_frame(bytes);
                        frames.extend(decoded.map(|(source, frame)| (network.clone(), source, frame)));
                    }
                    Ok(None) => break,
                    Err(error) => {
                        tracing::debug!(%network, %error, "cannot receive probe responses; reopening the socket");
                        tunnel.socket = None;
                    }
                }
            }
        }
        frames
    }
}

impl FrameSender for TunnelSockets {
    fn send(&mut self, path: &TunnelPath, target: &ProbeTarget, frame: OutgoingFrame) -> bool {
        let Some(tunnel) = self.0.get_mut(&path.network) else { return false };
        let Some(socket) = &tunnel.socket else { return false };
        let bytes = match frame {
            OutgoingFrame::Probe { token, packet_bytes } => {
                probe_frames::encode_probe(&target.addresses, token, packet_bytes)
            }
            OutgoingFrame::Notice(notice) => probe_frames::encode_notice(&target.addresses, &notice),
        };
        let Err(error) = socket.send(&bytes) else { return true };
        tracing::debug!(peer = %path.peer, network = target.network.name, %error, "cannot send a probe");
        if matches!(error, Errno::ENXIO | Errno::ENODEV | Errno::ENETDOWN) {
            tunnel.socket = None;
        }
        false
    }
}

/// Opens the probe socket on the VXLAN link in an overlay's `namespace`, or on the routing mesh's link if no namespace
/// is given. Returns `None` if the namespace does not exist yet.
fn open_socket(namespace: Option<&Path>) -> io::Result<Option<PacketSocket>> {
    let Some(path) = namespace else { return PacketSocket::open(MESH_TUNNEL, &RECEIVE_FILTER).map(Some) };
    let Some(namespace) = NetworkNamespace::open(path)? else { return Ok(None) };
    namespace.run_inside_netns(|| PacketSocket::open(OVERLAY_TUNNEL, &RECEIVE_FILTER)).map(Some)
}
