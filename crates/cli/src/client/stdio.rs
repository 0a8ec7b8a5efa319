//! The standard streams of `system dial-stdio`. sshd passes pipes, which can be polled. Tokio's own streams would hand each
//! read and write to another thread.

use std::os::fd::AsFd;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::unix::pipe;

pub(super) fn input() -> Box<dyn AsyncRead + Send + Unpin> {
    match std::io::stdin().as_fd().try_clone_to_owned().and_then(pipe::Receiver::from_owned_fd) {
        Ok(pipe) => Box::new(pipe),
        Err(_not_a_pipe) => Box::new(tokio::io::stdin()),
    }
}

pub(super) fn output() -> Box<dyn AsyncWrite + Send + Unpin> {
    match std::io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd) {
        Ok(pipe) => Box::new(pipe),
        Err(_not_a_pipe) => Box::new(tokio::io::stdout()),
    }
}
