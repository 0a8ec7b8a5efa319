//! Looks up a name for one namespace: a pure function of the desired state.

use crate::desired_state::DesiredState;
use crate::exits::exits_of;
use crate::rules::dns_redirect::ADDRESS;
use skep_model::id::NetworkId;
use skep_model::network_state::{DesiredEndpoint, DesiredNetwork, DesiredService, NetworkKind, ServiceBackend};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

const TASKS_PREFIX: &str = "tasks.";

/// The result of looking up a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LookupResult {
    /// A known name, with its addresses of all families.
    Addresses(Vec<IpAddr>),
    /// The name found by a reverse lookup.
    Name(String),
    /// A reverse lookup asked for an address that is in one of the container's networks but is not in use.
    NoSuchName,
    /// An external name, to be forwarded upstream.
    Foreign,
    /// The name is not known on this node, so the query is forwarded upstream. However, the name could belong to a
    /// swarm service or container that this node has not been told about yet.
    Unsure,
    /// The name is external and must not be forwarded upstream, because the container has only internal networks.
    Unreachable,
}

/// Looks up a name, which must be in lower case and without the trailing dot.
pub fn lookup_name(desired: &DesiredState, namespace: &Path, name: &str) -> LookupResult {
    let networks = dns_enabled_networks(desired, namespace);
    let linked = desired.local.resolvers.get(namespace).and_then(|resolver| resolver.links.get(name));
    let name = linked.map_or(name, String::as_str);
    if let Some(address) = parse_reverse_name(name) {
        return reverse_lookup(desired, &networks, address)
            .unwrap_or_else(|| unknown_name_result(desired, namespace, &networks, name));
    }
    let exact = networks.iter().find_map(|network| lookup_on_network(desired, namespace, network, name));
    let found = exact.or_else(|| lookup_network_qualified_name(desired, namespace, &networks, name));
    found.map_or_else(|| unknown_name_result(desired, namespace, &networks, name), LookupResult::Addresses)
}

fn unknown_name_result(
    desired: &DesiredState,
    namespace: &Path,
    networks: &[&DesiredNetwork],
    name: &str,
) -> LookupResult {
    if let Some(exit) = exits_of(desired, namespace).iter().find(|exit| exit.host == name) {
        return LookupResult::Addresses(vec![IpAddr::V4(*exit.listener.ip())]);
    }
    if !may_forward(desired, namespace) {
        LookupResult::Unreachable
    } else if desired.managers_are_silent && may_be_swarm_name(networks, name) {
        LookupResult::Unsure
    } else {
        LookupResult::Foreign
    }
}

/// Whether a container's queries may go upstream. Through the host's servers, they would leave an internal network.
pub(super) fn may_forward(desired: &DesiredState, namespace: &Path) -> bool {
    // A container's own name server may be on one of its internal networks.
    let mut servers = desired.local.resolvers.get(namespace).into_iter().flat_map(|resolver| &resolver.upstream);
    // The address of this resolver stands for the host's servers.
    let has_servers = servers.any(|server| *server != ADDRESS);
    let attachments = desired.local.endpoints.iter().filter(|endpoint| endpoint.netns == namespace);
    // The swarm may withdraw a network before its tasks have stopped.
    let has_dns = |id: &&NetworkId| desired.network(id).is_none_or(|network| network.dns);
    let mut networks = attachments.map(|endpoint| &endpoint.network).filter(has_dns).peekable();
    has_servers || networks.peek().is_none() || networks.any(|id| !desired.is_network_internal(id))
}

/// Whether `name` could be that of a service or container on one of the overlays in `networks`.
fn may_be_swarm_name(networks: &[&DesiredNetwork], name: &str) -> bool {
    let name = name.strip_prefix(TASKS_PREFIX).unwrap_or(name);
    let mut overlays = networks.iter().filter(|network| matches!(network.kind, NetworkKind::Overlay { .. }));
    overlays.any(|network| !name.contains('.') || name.ends_with(&format!(".{}", network.name.to_ascii_lowercase())))
}

/// Returns the namespace's networks that have DNS, swarm networks first.
fn dns_enabled_networks<'a>(desired: &'a DesiredState, namespace: &Path) -> Vec<&'a DesiredNetwork> {
    let attachments = desired.local.endpoints.iter().filter(|endpoint| endpoint.netns == namespace);
    let mut networks: Vec<_> = attachments
        .filter_map(|attachment| desired.network(&attachment.network))
        .filter(|network| network.dns)
        .collect();
    networks.sort_by_key(|network| matches!(network.kind, NetworkKind::Bridge { .. }));
    networks
}

/// Looks up a name of the form `NAME.NETWORK`, where both parts may contain dots.
fn lookup_network_qualified_name(
    desired: &DesiredState,
    namespace: &Path,
    networks: &[&DesiredNetwork],
    name: &str,
) -> Option<Vec<IpAddr>> {
    name.match_indices('.').find_map(|(dot, _)| {
        let host = &name[..dot];
        let network_name = &name[dot + 1..];
        networks
            .iter()
            .filter(|network| network.name.eq_ignore_ascii_case(network_name))
            .find_map(|network| lookup_on_network(desired, namespace, network, host))
    })
}

fn lookup_on_network(
    desired: &DesiredState,
    namespace: &Path,
    network: &DesiredNetwork,
    name: &str,
) -> Option<Vec<IpAddr>> {
    if name.is_empty() {
        return None;
    }
    lookup_own_addresses(desired, namespace, network, name)
        .or_else(|| lookup_service_addresses(desired, network, name))
        .or_else(|| lookup_endpoint_addresses(desired, network, name))
}

/// Answers a task that asks for its own service. At the VIP, its health check would test another task, or none.
fn lookup_own_addresses(
    desired: &DesiredState,
    namespace: &Path,
    network: &DesiredNetwork,
    name: &str,
) -> Option<Vec<IpAddr>> {
    let own = desired
        .local
        .endpoints
        .iter()
        .find(|endpoint| endpoint.network == network.id && endpoint.netns == namespace)?;
    let id = own.service.as_ref()?;
    let service = services_on_network(desired, network).find(|service| service.id == *id)?;
    (service.resolves_to_own_task && is_called(service, name))
        .then(|| own.addresses.iter().map(ipnet::IpNet::addr).collect())
}

fn is_called(service: &DesiredService, name: &str) -> bool {
    service.name.eq_ignore_ascii_case(name) || service.aliases.iter().any(|alias| alias.eq_ignore_ascii_case(name))
}

fn lookup_service_addresses(desired: &DesiredState, network: &DesiredNetwork, name: &str) -> Option<Vec<IpAddr>> {
    let services = || services_on_network(desired, network);
    let usable_addresses = |backends: &mut dyn Iterator<Item = &ServiceBackend>| -> Vec<IpAddr> {
        desired.health.usable_backends(&network.id, backends).iter().map(|backend| backend.address).collect()
    };
    let called: Vec<&DesiredService> = services().filter(|service| is_called(service, name)).collect();
    if !called.is_empty() {
        let without_vip = called.iter().copied().filter(|service| service.vips().next().is_none());
        let mut addresses = usable_addresses(&mut without_vip.flat_map(active_backends));
        addresses.extend(called.iter().flat_map(|service| service.vips()));
        return Some(addresses);
    }
    if let Some(service) = name.strip_prefix(TASKS_PREFIX)
        && services().any(|other| is_called(other, service))
    {
        return Some(usable_addresses(
            &mut services().filter(|other| is_called(other, service)).flat_map(active_backends),
        ));
    }
    let has_name = |backend: &&ServiceBackend| {
        let mut own = std::iter::once(&backend.name).chain(&backend.aliases);
        own.any(|own| own.eq_ignore_ascii_case(name))
    };
    let tasks: Vec<&ServiceBackend> = services().flat_map(|service| &service.backends).filter(has_name).collect();
    // A task and the one that it replaces may have the same host name.
    let any_running = tasks.iter().any(|task| task.weight > 0);
    let mut meant = tasks.iter().copied().filter(|task| task.weight > 0 || !any_running);
    (!tasks.is_empty()).then(|| usable_addresses(&mut meant))
}

fn services_on_network<'a>(
    desired: &'a DesiredState,
    network: &'a DesiredNetwork,
) -> impl Iterator<Item = &'a DesiredService> {
    desired.cluster.services.iter().filter(move |service| service.network == network.id)
}

/// Returns the backends that take new connections, according to the managers.
fn active_backends(service: &DesiredService) -> impl Iterator<Item = &ServiceBackend> {
    service.backends.iter().filter(|backend| backend.weight > 0)
}

fn lookup_endpoint_addresses(desired: &DesiredState, network: &DesiredNetwork, name: &str) -> Option<Vec<IpAddr>> {
    let is_called = |endpoint: &&DesiredEndpoint| {
        endpoint.network == network.id && endpoint.dns_names.iter().any(|other| other.eq_ignore_ascii_case(name))
    };
    let mut found = desired.local.endpoints.iter().filter(is_called).peekable();
    found.peek()?;
    Some(found.flat_map(|endpoint| &endpoint.addresses).map(ipnet::IpNet::addr).collect())
}

fn reverse_lookup(desired: &DesiredState, networks: &[&DesiredNetwork], address: IpAddr) -> Option<LookupResult> {
    let name_on = |network: &&DesiredNetwork| {
        let endpoint = desired.local.endpoints.iter().find(|endpoint| {
            endpoint.network == network.id && endpoint.addresses.iter().any(|other| other.addr() == address)
        });
        let of_endpoint = || endpoint.and_then(|endpoint| endpoint.dns_names.first().cloned());
        let of_service = || {
            services_on_network(desired, network)
                .find(|service| service.vips().any(|vip| vip == address))
                .map(|service| service.name.clone())
        };
        let of_backend = || {
            let mut backends = services_on_network(desired, network).flat_map(|service| &service.backends);
            let backend = backends.find(|backend| backend.address == address && !backend.name.is_empty())?;
            Some(backend.name.clone())
        };
        let name = of_service().or_else(of_backend).or_else(of_endpoint)?;
        Some(LookupResult::Name(format!("{name}.{}", network.name)))
    };
    if let Some(known) = networks.iter().find_map(name_on) {
        return Some(known);
    }
    let is_inside = |network: &&DesiredNetwork| network.subnets.iter().any(|subnet| subnet.net.contains(&address));
    networks.iter().any(is_inside).then_some(LookupResult::NoSuchName)
}

/// Parses the address in a reverse name, such as `4.3.2.1.in-addr.arpa` or the `ip6.arpa` form.
fn parse_reverse_name(name: &str) -> Option<IpAddr> {
    if let Some(labels) = name.strip_suffix(".in-addr.arpa") {
        let octets: Vec<u8> = labels.split('.').rev().map(|label| label.parse().ok()).collect::<Option<_>>()?;
        return <[u8; 4]>::try_from(octets).ok().map(|octets| Ipv4Addr::from(octets).into());
    }
    let labels = name.strip_suffix(".ip6.arpa")?;
    let nibble = |label: &str| if label.len() == 1 { u8::from_str_radix(label, 16).ok() } else { None };
    let nibbles: Vec<u8> = labels.split('.').rev().map(nibble).collect::<Option<_>>()?;
    let octets: Vec<u8> =
        nibbles.chunks(2).map(|pair| pair.iter().fold(0, |byte, nibble| (byte << 4) | nibble)).collect();
    (nibbles.len() == 32).then(|| <[u8; 16]>::try_from(octets).ok())?.map(|octets| Ipv6Addr::from(octets).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::test_fixture;

    fn world() -> DesiredState {
        let (local, cluster) = test_fixture::sample_network_state();
        DesiredState { local, cluster, ..DesiredState::default() }
    }

    fn check(namespace: &str, name: &str, expect: &str) {
        check_in(&world(), namespace, name, expect);
    }

    fn check_in(world: &DesiredState, namespace: &str, name: &str, expect: &str) {
        let text = match lookup_name(world, Path::new(namespace), name) {
            LookupResult::Addresses(list) => list.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
            LookupResult::Name(name) => name,
            other => format!("{other:?}"),
        };
        assert_eq!(text, expect, "{namespace} {name}");
    }

    #[test]
    fn while_managers_are_silent_a_name_of_the_swarm_may_be_new() {
        let silent = DesiredState { managers_are_silent: true, ..world() };
        for name in ["new", "tasks.new", "new.mesh", "tasks.new.mesh"] {
            check("/task", name, "Foreign");
            check_in(&silent, "/task", name, "Unsure");
            check_in(&silent, "/one", name, "Foreign");
        }
        check_in(&silent, "/task", "example.com", "Foreign");
        check_in(&silent, "/task", "web", "10.0.9.5 fd00::5");
    }

    #[test]
    fn containers_see_the_names_of_their_networks_only() {
        check("/two", "one", "10.0.1.2");
        check("/two", "0123456789ab", "10.0.1.2");
        check("/one", "two", "10.0.1.3");
        check("/two", "three", "Foreign");
        check("/one", "three.my.back", "10.0.2.3");
        check("/one", "one.my.back", "10.0.2.2");
        check("/one", "one.nowhere", "Foreign");
        check("/one", "", "Foreign");
        check("/one", ".", "Foreign");
        check("/four", "example.com", "Unreachable");
        check("/five", "example.com", "Foreign");
    }

    #[test]
    fn services_answer_with_their_address_or_their_tasks() {
        check("/task", "web", "10.0.9.5 fd00::5");
        check("/task", "web-alias.mesh", "10.0.9.5 fd00::5");
        check("/task", "tasks.web", "10.0.9.10 fd00::10");
        check("/task", "tasks.web.mesh", "10.0.9.10 fd00::10");
        check("/task", "rr", "10.0.9.20 10.0.9.21");
        check("/task", "rr.1.10.0.9.21", "10.0.9.21");
        check("/task", "ID21", "10.0.9.21");
        check("/task", "id11.mesh", "10.0.9.11");
        check("/task", "web-host", "10.0.9.10 fd00::10");
        check("/one", "web", "Foreign");
    }

    #[test]
    fn only_a_task_of_compose_finds_itself_by_the_names_of_its_service() {
        for (owner, is_of_compose, expect) in
            [("web", true, "10.0.9.10"), ("web", false, "10.0.9.5 fd00::5"), ("rr", true, "10.0.9.5 fd00::5")]
        {
            let mut world = world();
            world.local.endpoints.last_mut().unwrap().service = Some(owner.into());
            world.cluster.services[0].aliases.push("My_App.test".into());
            world.cluster.services[0].resolves_to_own_task = is_of_compose;
            for name in ["web", "web.mesh", "my_app.test", "my_app.test.mesh"] {
                check_in(&world, "/task", name, expect);
            }
            check_in(&world, "/task", "tasks.web", "10.0.9.10 fd00::10");
        }
    }

    #[test]
    fn addresses_have_names_too() {
        check("/one", "3.1.0.10.in-addr.arpa", "Two.front");
        check("/one", "9.1.0.10.in-addr.arpa", "NoSuchName");
        check("/task", "5.9.0.10.in-addr.arpa", "web.mesh");
        let zeros = "0.".repeat(24);
        check("/task", &format!("5.0.0.0.{zeros}0.0.d.f.ip6.arpa"), "web.mesh");
        check("/task", &format!("0.1.0.0.{zeros}0.0.d.f.ip6.arpa"), "web.1.fd00::10.mesh");
        check("/one", "8.8.8.8.in-addr.arpa", "Foreign");
        check("/one", "300.1.0.10.in-addr.arpa", "Foreign");
        check("/one", "1.ip6.arpa", "Foreign");
    }

    #[test]
    fn naming_the_embedded_resolver_as_a_server_opens_no_internal_network() {
        let mut world = world();
        world.local.resolvers.get_mut(Path::new("/five")).unwrap().upstream = vec![ADDRESS.into()];
        check_in(&world, "/five", "example.com", "Unreachable");
    }

    #[test]
    fn a_withdrawn_internal_network_stays_closed() {
        let mut world = world();
        world.cluster.networks[0].internal = true;
        world.clear_cluster_state();
        check_in(&world, "/task", "example.com", "Unreachable");
    }

    #[test]
    fn only_the_exact_names_of_exits_resolve_and_only_on_their_network() {
        let mut world = world();
        world.local.networks[2].exits = ["a.test:80", "a.test:443", "b.test:25"].map(String::from).into();
        check_in(&world, "/four", "a.test", "127.0.12.1");
        check_in(&world, "/four", "b.test", "127.0.12.3");
        check_in(&world, "/four", "data.a.test", "Unreachable");
        check_in(&world, "/one", "a.test", "Foreign");
    }
}
