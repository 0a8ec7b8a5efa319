//! Chooses the address that this node advertises to its swarm. The logic is pure; [`list_interfaces`] reads the network
//! interfaces. The error messages match Docker's.

use ipnet::IpNet;
use skep_model::network_state::bridge_names::is_docker_bridge_name;
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// The default port for swarm traffic.
pub(crate) const DEFAULT_PORT: u16 = 2377;

const MUST_SPECIFY_LISTEN_ADDR: &str = "must specify a listening address because the address to advertise is not \
     recognized as a system address, and a system's IP address to use could not be uniquely identified";
const BAD_LISTEN_ADDR: &str = "listen address must be an IP address or network interface (with optional port number)";
const BAD_ADVERTISE_ADDR: &str =
    "advertise address must be a non-zero IP address or network interface (with optional port number)";
const BAD_DEFAULT_ADVERTISE_ADDR: &str =
    "default advertise address must be a non-zero IP address or network interface (without a port number)";
const BAD_DATA_PATH_ADDR: &str = "data path address must be a non-zero IP address or network interface";

/// A network interface with its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct NetworkInterface {
    pub(crate) name: String,
    pub(crate) up: bool,
    pub(crate) loopback: bool,
    pub(crate) addresses: Vec<IpAddr>,
}

/// An address with a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IpAndPort {
    pub(crate) ip: IpAddr,
    pub(crate) port: u16,
}

impl std::fmt::Display for IpAndPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::net::SocketAddr::new(self.ip, self.port).fmt(f)
    }
}

/// Lists the network interfaces of this host.
pub(crate) fn list_interfaces() -> Vec<NetworkInterface> {
    use nix::net::if_::InterfaceFlags;
    let mut found: Vec<NetworkInterface> = Vec::new();
    for entry in nix::ifaddrs::getifaddrs().into_iter().flatten() {
        let position = found.iter().position(|interface| interface.name == entry.interface_name);
        let position = position.unwrap_or_else(|| {
            found.push(NetworkInterface {
                name: entry.interface_name.clone(),
                up: entry.flags.contains(InterfaceFlags::IFF_UP),
                loopback: entry.flags.contains(InterfaceFlags::IFF_LOOPBACK),
                addresses: Vec::new(),
            });
            found.len() - 1
        });
        let Some(address) = entry.address else { continue };
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        let v6 = address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip()));
        found[position].addresses.extend(v4.or(v6));
    }
    found
}

/// Returns the IPv4 address and prefix length of the existing bridge `link`, which the user chose as the default bridge
/// for containers.
///
/// # Errors
/// The link does not exist or has no IPv4 address.
pub(crate) fn existing_bridge_subnet(link: &str) -> Result<IpNet> {
    let entries = nix::ifaddrs::getifaddrs().into_iter().flatten().filter(|entry| entry.interface_name == link);
    let net = |entry: nix::ifaddrs::InterfaceAddress| {
        let address = entry.address?.as_sockaddr_in()?.ip();
        let mask = entry.netmask?.as_sockaddr_in()?.ip();
        IpNet::with_netmask(address.into(), mask.into()).ok()
    };
    entries.filter_map(net).next().ok_or_else(|| {
        Error::invalid(format!(
            "--bridge {link}: there is no such bridge with an IPv4 address; make it, or leave this out"
        ))
    })
}

/// Whether skep or Docker has made the interface `name`. Other nodes cannot reach its addresses.
fn is_internal_interface(name: &str) -> bool {
    is_docker_bridge_name(name) || name.starts_with("skep-")
}

/// Maximum number of addresses or subnets that a node reports, which is more than a host normally has.
const ADDRESSES_MAX: usize = 32;
/// Maximum number of routes that a node reports. The widest come first.
const ROUTES_MAX: usize = 128;

/// Returns this host's IP addresses that other swarm nodes could use to reach it.
pub(crate) fn node_addresses() -> BTreeSet<IpAddr> {
    external_addresses(&list_interfaces())
}

/// Returns the subnets of this host's interfaces and the destinations of its routes, excluding container networks.
pub(crate) fn node_subnets() -> BTreeSet<IpNet> {
    let entries = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let entries = entries.filter(|entry| !is_internal_interface(&entry.interface_name));
    let subnets = entries.filter_map(|entry| interface_subnet(&entry)).filter(|net| !is_loopback_or_link_local(net));
    let mut routes = Vec::new();
    for route in procfs::net::route().unwrap_or_default().iter().filter(|route| !is_internal_interface(&route.iface)) {
        routes.extend(IpNet::with_netmask(route.destination.into(), route.mask.into()));
    }
    routes.extend(parse_other_tables(&std::fs::read_to_string("/proc/net/fib_trie").unwrap_or_default()));
    // A VPN covers the default route with two halves.
    routes.retain(|route| route.prefix_len() > 1 && !is_loopback_or_link_local(route));
    routes.sort_by_key(|route| (route.prefix_len(), *route));
    subnets.take(ADDRESSES_MAX).chain(routes.into_iter().take(ROUTES_MAX)).collect()
}

/// Returns the destinations in the numbered routing tables, where VPNs such as Tailscale keep their routes.
fn parse_other_tables(fib_trie: &str) -> Vec<IpNet> {
    let mut routes = Vec::new();
    let mut is_numbered = false;
    let mut address = "";
    for line in fib_trie.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [table, ..] if line.ends_with(':') => is_numbered = table == "Id",
            ["|--", leaf] => address = leaf,
            [length, _, "UNICAST"] if is_numbered => routes.extend(format!("{address}{length}").parse::<IpNet>()),
            _ => {}
        }
    }
    routes
}

/// Widens the wildcard `0.0.0.0`, which clients send when the user gives no listen address, to both address families.
pub(crate) fn with_both_families(listen: SocketAddr) -> SocketAddr {
    let is_dual_stack = skep_engine::network::host_has_ipv6()
        && std::fs::read_to_string("/proc/sys/net/ipv6/bindv6only").is_ok_and(|text| text.trim() == "0");
    if listen.ip().is_unspecified() && is_dual_stack { (Ipv6Addr::UNSPECIFIED, listen.port()).into() } else { listen }
}

/// Returns the subnet of an interface address.
fn interface_subnet(entry: &nix::ifaddrs::InterfaceAddress) -> Option<IpNet> {
    let address = entry.address.as_ref()?;
    let mask = entry.netmask.as_ref()?;
    let v4 = || Some((address.as_sockaddr_in()?.ip().into(), mask.as_sockaddr_in()?.ip().into()));
    let v6 = || Some((address.as_sockaddr_in6()?.ip().into(), mask.as_sockaddr_in6()?.ip().into()));
    let (address, mask): (IpAddr, IpAddr) = v4().or_else(v6)?;
    IpNet::with_netmask(address, mask).ok().map(|net| net.trunc())
}

fn is_loopback_or_link_local(net: &IpNet) -> bool {
    net.addr().is_loopback() || is_link_local(&net.addr())
}

fn external_addresses(interfaces: &[NetworkInterface]) -> BTreeSet<IpAddr> {
    let external = interfaces
        .iter()
        .filter(|interface| interface.up && !interface.loopback && !is_internal_interface(&interface.name));
    let addresses = external.flat_map(|interface| &interface.addresses).filter(|ip| !is_link_local(ip));
    addresses.copied().take(ADDRESSES_MAX).collect()
}

/// Parses a listen address `host[:port]`, where the host is an IP address or an interface name.
pub(crate) fn parse_listen_address(text: &str, interfaces: &[NetworkInterface]) -> Result<IpAndPort> {
    let text = if text.is_empty() { "0.0.0.0" } else { text };
    let (host, port) = split_host_port(text, DEFAULT_PORT)?;
    let ip = match interface_address(host, interfaces)? {
        Some(ip) => ip,
        None => host.parse().map_err(|_| Error::invalid(BAD_LISTEN_ADDR))?,
    };
    Ok(IpAndPort { ip, port })
}

/// Returns whether `text` is the value that clients send when the user gave no listen address.
pub(crate) fn is_default_listen_address(text: &str) -> bool {
    text.is_empty() || text == format!("0.0.0.0:{DEFAULT_PORT}")
}

/// Chooses the address that this node advertises to other nodes. `text` is the user's `--advertise-addr`, and `default`
/// is the daemon's configured fallback. `ours` lists the subnets of local container networks, which automatic detection
/// skips because other nodes cannot reach them.
pub(crate) fn choose_advertise_address(
    text: &str,
    default: &str,
    listen: IpAndPort,
    interfaces: &[NetworkInterface],
    ours: &[IpNet],
) -> Result<IpAndPort> {
    if !text.is_empty() {
        let (host, port) = split_host_port(text, listen.port)?;
        return Ok(IpAndPort { ip: resolve_ip_or_interface(host, interfaces, BAD_ADVERTISE_ADDR)?, port });
    }
    if !default.is_empty() {
        let ip = resolve_ip_or_interface(default, interfaces, BAD_DEFAULT_ADVERTISE_ADDR)?;
        return Ok(IpAndPort { ip, port: listen.port });
    }
    if !listen.ip.is_unspecified() {
        return Ok(listen);
    }
    Ok(IpAndPort { ip: find_sole_host_address(interfaces, ours)?, port: listen.port })
}

/// Checks that this node's own IP address can be determined. That is the case if `listen` names a specific IP, if the
/// advertised IP belongs to a local interface, or if the host has exactly one usable address.
pub(crate) fn check_local_ip_is_unambiguous(
    listen: IpAndPort,
    advertise: IpAndPort,
    interfaces: &[NetworkInterface],
    ours: &[IpNet],
) -> Result<()> {
    let is_own = interfaces.iter().any(|interface| interface.addresses.contains(&advertise.ip));
    if !listen.ip.is_unspecified() || is_own {
        return Ok(());
    }
    find_sole_host_address(interfaces, ours).map(|_| ()).map_err(|_| Error::invalid(MUST_SPECIFY_LISTEN_ADDR))
}

/// Parses `--data-path-addr`. Returns `None` for an empty string, in which case container traffic uses the advertised
/// address.
pub(crate) fn parse_data_path_address(text: &str, interfaces: &[NetworkInterface]) -> Result<Option<IpAddr>> {
    if text.is_empty() {
        return Ok(None);
    }
    resolve_ip_or_interface(text, interfaces, BAD_DATA_PATH_ADDR).map(Some)
}

/// Normalizes a manager's address to `host:port`, adding the default swarm port if none is given.
pub(crate) fn normalize_manager_address(text: &str) -> Result<String> {
    let text = text.strip_prefix("tcp://").unwrap_or(text);
    if text.is_empty() {
        return Err(Error::invalid(format!("invalid remoteAddr \"{text}\": invalid empty address")));
    }
    let (host, port) = split_host_port(text, DEFAULT_PORT)?;
    if host.contains(':') { Ok(format!("[{host}]:{port}")) } else { Ok(format!("{host}:{port}")) }
}

fn resolve_ip_or_interface(host: &str, interfaces: &[NetworkInterface], bad: &str) -> Result<IpAddr> {
    if let Some(ip) = interface_address(host, interfaces)? {
        return Ok(ip);
    }
    match host.parse::<IpAddr>() {
        Ok(ip) if !ip.is_unspecified() => Ok(ip),
        Ok(_) | Err(_) => Err(Error::invalid(bad)),
    }
}

pub(crate) fn split_host_port(text: &str, default: u16) -> Result<(&str, u16)> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    if bare.parse::<IpAddr>().is_ok() {
        return Ok((bare, default));
    }
    match text.rsplit_once(':') {
        Some((host, port)) => {
            let port = port.parse().map_err(|_| Error::invalid(format!("could not parse listen address {text}")))?;
            Ok((host.trim_start_matches('[').trim_end_matches(']'), port))
        }
        None => Ok((text.trim_start_matches('[').trim_end_matches(']'), default)),
    }
}

/// Returns the only address of the interface `name`, preferring IPv4. Returns `None` if there is no such interface.
fn interface_address(name: &str, interfaces: &[NetworkInterface]) -> Result<Option<IpAddr>> {
    let Some(interface) = interfaces.iter().find(|interface| interface.name == name) else { return Ok(None) };
    let family = |v4: bool| -> Result<Option<IpAddr>> {
        let mut addresses = interface.addresses.iter().filter(|ip| ip.is_ipv4() == v4 && !is_link_local(ip));
        let first = addresses.next().copied();
        match (first, addresses.next()) {
            (Some(first), Some(second)) => {
                let family = if v4 { "IPv4" } else { "IPv6" };
                Err(Error::invalid(format!(
                    "interface {name} has more than one {family} address ({first} and {second})"
                )))
            }
            (first, _) => Ok(first),
        }
    };
    match (family(true)?, family(false)?) {
        (Some(v4), _) => Ok(Some(v4)),
        (None, Some(v6)) => Ok(Some(v6)),
        // An IPv4 link-local address is the last resort. An IPv6 one is unusable without its zone.
        (None, None) => match interface.addresses.iter().find(|ip| ip.is_ipv4()) {
            Some(link_local) => Ok(Some(*link_local)),
            None => Err(Error::invalid(format!("interface {name} has no usable IPv4 or IPv6 address"))),
        },
    }
}

/// Returns the host's only usable address, or an error that names the candidates.
fn find_sole_host_address(interfaces: &[NetworkInterface], ours: &[IpNet]) -> Result<IpAddr> {
    let mut chosen: Option<(&str, IpAddr)> = None;
    for interface in interfaces.iter().filter(|interface| interface.up && !interface.loopback) {
        let usable =
            |ip: &&IpAddr| !ip.is_loopback() && !ip.is_multicast() && !ip.is_unspecified() && !is_link_local(ip);
        let addresses: Vec<IpAddr> = interface.addresses.iter().filter(usable).copied().collect();
        if is_internal_interface(&interface.name) || addresses.iter().any(|ip| ours.iter().any(|net| net.contains(ip)))
        {
            continue;
        }
        for v4 in [true, false] {
            let mut family = addresses.iter().filter(|ip| ip.is_ipv4() == v4);
            if let (Some(first), Some(second)) = (family.next(), family.next()) {
                return Err(multiple_addresses_error((&interface.name, *first), (&interface.name, *second)));
            }
        }
        let Some(best) = addresses.iter().find(|ip| ip.is_ipv4()).or_else(|| addresses.first()) else { continue };
        if let Some(other) = chosen {
            return Err(multiple_addresses_error(other, (&interface.name, *best)));
        }
        chosen = Some((&interface.name, *best));
    }
    chosen.map(|(_, ip)| ip).ok_or_else(|| Error::invalid("could not find the system's IP address"))
}

fn multiple_addresses_error(a: (&str, IpAddr), b: (&str, IpAddr)) -> Error {
    let where_ = if a.0 == b.0 {
        format!("interface {} ({} and {})", a.0, a.1, b.1)
    } else {
        format!("different interfaces ({} on {} and {} on {})", a.1, a.0, b.1, b.0)
    };
    Error::invalid(format!(
        "could not choose an IP address to advertise since this system has multiple addresses on {where_} \
         - specify one with --advertise-addr"
    ))
}

pub(crate) fn is_link_local(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

/// Returns the local IP address from which this host would connect to the swarm. Uses the first `host:port` in
/// `managers` to which there is a route.
pub(crate) async fn source_ip_towards_managers(managers: &[String]) -> Option<IpAddr> {
    for manager in managers {
        let found = tokio::net::lookup_host(manager).await.ok().and_then(|mut found| found.find_map(probe_source_ip));
        if found.is_some() {
            return found;
        }
    }
    None
}

/// Finds the local source address for `manager` by connecting a UDP socket, which sends no packets.
fn probe_source_ip(manager: SocketAddr) -> Option<IpAddr> {
    let any = if manager.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(manager).ok()?;
    let source = socket.local_addr().ok()?.ip();
    (!source.is_unspecified()).then_some(source)
}

/// Returns the `host` part of `host:port`.
pub(crate) fn strip_port(address: &str) -> String {
    address.parse::<SocketAddr>().map_or_else(|_| address.to_owned(), |address| address.ip().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interface(name: &str, addresses: &[&str]) -> NetworkInterface {
        NetworkInterface {
            name: name.into(),
            up: true,
            loopback: name == "lo",
            addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
        }
    }

    fn one() -> Vec<NetworkInterface> {
        vec![
            interface("lo", &["127.0.0.1", "::1"]),
            interface("eth0", &["10.99.0.1", "fe80::1"]),
            interface("docker0", &["172.17.0.1"]),
        ]
    }

    fn ours() -> Vec<IpNet> {
        vec!["172.17.0.0/16".parse().unwrap()]
    }

    fn check(text: &str, interfaces: &[NetworkInterface], expect: Result<&str, &str>) {
        let listen = parse_listen_address("", interfaces).unwrap();
        let got = choose_advertise_address(text, "", listen, interfaces, &ours());
        match (got, expect) {
            (Ok(endpoint), Ok(expect)) => assert_eq!(endpoint.to_string(), expect),
            (Err(error), Err(expect)) => assert!(error.message.contains(expect), "{text}: {error}"),
            (got, expect) => panic!("{text}: {got:?}, not {expect:?}"),
        }
    }

    #[test]
    fn the_routes_of_a_vpns_table_are_found() {
        let text = "Id 52:\n  |-- 10.0.4.0\n     /24 link UNICAST\nMain:\n  |-- 172.17.0.0\n     /16 link UNICAST\n";
        assert_eq!(parse_other_tables(text), ["10.0.4.0/24".parse::<IpNet>().unwrap()]);
    }

    #[test]
    fn the_only_address_is_chosen_and_our_bridges_do_not_count() {
        check("", &one(), Ok("10.99.0.1:2377"));
        let beside_docker = [interface("br-lan", &["10.99.0.1"]), interface("br-0123456789ab", &["172.18.0.1"])];
        check("", &beside_docker, Ok("10.99.0.1:2377"));
        let linked = [interface("eth0", &["10.99.0.1"]), interface("skep-link", &["198.19.0.1", "198.19.16.1"])];
        check("", &linked, Ok("10.99.0.1:2377"));
        check("", &[interface("lo", &["127.0.0.1"])], Err("could not find the system's IP address"));
    }

    #[test]
    fn a_node_reports_the_address_of_its_own_bridge() {
        let interfaces = [
            interface("br-lan", &["192.168.1.2"]),
            interface("br-0123456789ab", &["172.18.0.1"]),
            interface("skep-link", &["198.19.0.1"]),
        ];
        assert_eq!(external_addresses(&interfaces), ["192.168.1.2".parse().unwrap()].into());
    }

    #[test]
    fn a_choice_is_the_users() {
        let mut two = one();
        two.push(interface("eth1", &["192.168.0.2"]));
        check(
            "",
            &two,
            Err("could not choose an IP address to advertise since this system has multiple addresses on different \
                 interfaces (10.99.0.1 on eth0 and 192.168.0.2 on eth1) - specify one with --advertise-addr"),
        );
        check("eth1", &two, Ok("192.168.0.2:2377"));
        check("eth1:7000", &two, Ok("192.168.0.2:7000"));
        check("", &[interface("eth0", &["10.0.0.1", "10.0.0.2"])], Err("on interface eth0 (10.0.0.1 and 10.0.0.2)"));
    }

    #[test]
    fn given_addresses_are_taken() {
        check("10.1.2.3", &one(), Ok("10.1.2.3:2377"));
        check("10.1.2.3:5000", &one(), Ok("10.1.2.3:5000"));
        check("fd00::1", &one(), Ok("[fd00::1]:2377"));
        check("[fd00::1]", &one(), Ok("[fd00::1]:2377"));
        check("eth0", &[interface("eth0", &["169.254.7.7", "10.0.0.1"])], Ok("10.0.0.1:2377"));
        check("[fd00::1]:5000", &one(), Ok("[fd00::1]:5000"));
        check("0.0.0.0", &one(), Err("advertise address must be a non-zero IP address"));
        check("no-such-interface", &one(), Err("advertise address must be a non-zero IP address"));
    }

    #[test]
    fn an_address_that_is_not_ours_needs_one_to_listen_at() {
        let none = [interface("lo", &["127.0.0.1"])];
        let everywhere = parse_listen_address("", &none).unwrap();
        let foreign = choose_advertise_address("1.2.3.4", "", everywhere, &none, &[]).unwrap();
        let error = check_local_ip_is_unambiguous(everywhere, foreign, &none, &[]).unwrap_err();
        assert!(error.message.starts_with("must specify a listening address"));
        check_local_ip_is_unambiguous(parse_listen_address("127.0.0.1:1", &none).unwrap(), foreign, &none, &[])
            .unwrap();
        check_local_ip_is_unambiguous(everywhere, foreign, &one(), &ours()).unwrap();
    }

    #[test]
    fn manager_addresses_get_the_usual_port() {
        for (text, expect) in
            [("h", "h:2377"), ("1.2.3.4:5", "1.2.3.4:5"), ("fd00::1", "[fd00::1]:2377"), ("tcp://h:1", "h:1")]
        {
            assert_eq!(normalize_manager_address(text).unwrap(), expect);
        }
        assert_eq!(normalize_manager_address("[::1]").unwrap(), "[::1]:2377");
        assert!(normalize_manager_address("").is_err());
        assert!(normalize_manager_address("h:port").is_err());
    }

    #[test]
    fn this_machine_has_a_loopback() {
        assert!(list_interfaces().iter().any(|interface| interface.loopback));
    }

    #[tokio::test]
    async fn the_way_to_loopback_starts_at_loopback() {
        let towards = async |managers: &[&str]| {
            source_ip_towards_managers(&managers.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>()).await
        };
        assert_eq!(towards(&["127.0.0.1:2377"]).await, Some(IpAddr::V4(Ipv4Addr::LOCALHOST)));
        assert!(towards(&["not an address", "localhost:2377"]).await.is_some_and(|ip| ip.is_loopback()));
        assert_eq!(towards(&["not an address"]).await, None);
    }
}
