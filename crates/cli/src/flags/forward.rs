//! Flags of `skep forward`.

use clap::Args;
use std::num::NonZeroU16;

#[derive(Args, Debug)]
pub(crate) struct ForwardFlags {
    /// Name of the service; in a project's directory, also its name in the compose file
    pub(crate) service: String,
    /// TCP port inside the container. LOCAL is the port on localhost (default: the same; 0: any free port)
    #[arg(value_name = "[LOCAL:]PORT", value_parser = parse_ports)]
    pub(crate) ports: ForwardedPorts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ForwardedPorts {
    pub(crate) local: u16,
    pub(crate) target: u16,
}

fn parse_ports(text: &str) -> Result<ForwardedPorts, &'static str> {
    let text = text.strip_suffix("/tcp").unwrap_or(text);
    if text.contains('/') {
        return Err("only TCP can be forwarded");
    }
    let (local, target) = text.split_once(':').unwrap_or((text, text));
    match (local.parse(), target.parse::<NonZeroU16>()) {
        (Ok(local), Ok(target)) => Ok(ForwardedPorts { local, target: target.get() }),
        _ => Err("write one or two ports up to 65535 and no address, such as 5432 or 15432:5432"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_local_port_may_be_left_out_or_zero() {
        assert_eq!(parse_ports("80/tcp"), Ok(ForwardedPorts { local: 80, target: 80 }));
        assert_eq!(parse_ports("0:80"), Ok(ForwardedPorts { local: 0, target: 80 }));
        for text in ["", "0", "80:", "65536", "53/udp", "0.0.0.0:80:80"] {
            assert!(parse_ports(text).is_err(), "{text}");
        }
    }
}
