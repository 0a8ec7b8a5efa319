//! Formats a container's ports for `ps`.

use skep_api_types::container::PortSummary;

/// Consecutive container ports that `ps` shows as one range. Either none of them is published, or each is published
/// under its own number, as in `9000-9002->9000-9002`.
struct PortRange {
    address: String,
    protocol: String,
    first: u64,
    last: u64,
}

impl PortRange {
    /// Formats the range, such as `80/tcp` or `0.0.0.0:9000-9002->9000-9002/udp`.
    fn format(&self) -> String {
        let ports =
            if self.first == self.last { self.first.to_string() } else { format!("{}-{}", self.first, self.last) };
        match self.address.as_str() {
            "" => format!("{ports}/{}", self.protocol),
            address => format!("{}:{ports}->{ports}/{}", bracket_ipv6(address), self.protocol),
        }
    }
}

/// Formats ports like `81/tcp, 0.0.0.0:8080->80/tcp`. Consecutive ports are merged into ranges, and ports published
/// under a different number come last.
pub(crate) fn format_ports(list: &[PortSummary]) -> String {
    let mut ports: Vec<&PortSummary> = list.iter().collect();
    ports.sort_by_key(|port| (port.private_port, &port.ip, port.public_port, &port.kind));
    let mut open: Vec<PortRange> = Vec::new();
    let mut shown = Vec::new();
    let mut moved = Vec::new();
    for port in ports {
        let inside = u64::from(port.private_port);
        let outside = u64::from(port.public_port);
        let address = port.ip.clone();
        let protocol = port.kind.clone();
        if !address.is_empty() && inside != outside {
            moved.push(format!("{}:{outside}->{inside}/{protocol}", bracket_ipv6(&address)));
            continue;
        }
        match open.iter_mut().find(|run| run.address == address && run.protocol == protocol) {
            Some(run) if run.last + 1 == inside => run.last = inside,
            Some(run) => {
                shown.push(run.format());
                run.first = inside;
                run.last = inside;
            }
            None => open.push(PortRange { address, protocol, first: inside, last: inside }),
        }
    }
    shown.extend(open.iter().map(PortRange::format));
    shown.extend(moved);
    shown.join(", ")
}

fn bracket_ipv6(address: &str) -> String {
    if address.contains(':') { format!("[{address}]") } else { address.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    fn check(list: &[(&str, u64, u64, &str)], expect: &str) {
        let port = |(address, outside, inside, protocol): &(&str, u64, u64, &str)| match *address {
            "" => json!({"PrivatePort": inside, "Type": protocol}),
            address => json!({"IP": address, "PublicPort": outside, "PrivatePort": inside, "Type": protocol}),
        };
        assert_eq!(format_ports(&list.iter().map(port).map(decode_test_json).collect::<Vec<PortSummary>>()), expect);
    }

    #[test]
    fn ports_are_shown_like_dockers() {
        check(
            &[("", 0, 81, "tcp"), ("0.0.0.0", 8080, 80, "tcp"), ("::", 8080, 80, "tcp")],
            "81/tcp, 0.0.0.0:8080->80/tcp, [::]:8080->80/tcp",
        );
    }

    #[test]
    fn ports_in_a_row_are_one() {
        check(
            &[("0.0.0.0", 9001, 9001, "udp"), ("0.0.0.0", 9000, 9000, "udp"), ("0.0.0.0", 9002, 9002, "udp")],
            "0.0.0.0:9000-9002->9000-9002/udp",
        );
        check(&[("", 0, 80, "tcp"), ("", 0, 82, "tcp"), ("", 0, 81, "tcp"), ("", 0, 90, "tcp")], "80-82/tcp, 90/tcp");
        check(&[("::1", 80, 80, "tcp"), ("::1", 81, 81, "tcp"), ("", 0, 80, "udp")], "80/udp, [::1]:80-81->80-81/tcp");
    }
}
