//! `EndpointSettings`: the requested and actual settings of a network endpoint.

use super::host_config::default_if_empty;
use super::{FromModel, IntoModel, none_if_empty_list, none_if_empty_map, reject_unsupported_fields};
use skep_api_types::network_endpoint::{EndpointIpam, EndpointSettings};
use skep_model::container::{EndpointConfig, EndpointInfo};
use skep_model::{Error, Result};
use std::net::IpAddr;

impl IntoModel for EndpointSettings {
    type Model = EndpointConfig;

    /// Converts these API endpoint settings to the model's `EndpointConfig`. Fields that hold daemon-assigned addresses
    /// are ignored, because clients only copy them from earlier responses.
    ///
    /// # Errors
    /// An address is malformed or a setting is unsupported.
    fn into_model(self) -> Result<EndpointConfig> {
        let ipam = self.ipam_config.unwrap_or_default();
        reject_unsupported_fields(&[("LinkLocalIPs", !ipam.link_local_ips.is_empty())])?;
        let ipv4_address = parse_ip_address(&ipam.ipv4_address, "IPv4", IpAddr::is_ipv4)?;
        let ipv6_address = parse_ip_address(&ipam.ipv6_address, "IPv6", IpAddr::is_ipv6)?;
        validate_mac_address(&self.mac_address)?;
        Ok(EndpointConfig {
            aliases: self.aliases.unwrap_or_default(),
            links: self.links.unwrap_or_default(),
            ipv4_address,
            ipv6_address,
            mac_address: self.mac_address,
            driver_opts: self.driver_opts.unwrap_or_default(),
            gateway_priority: self.gw_priority,
            ..EndpointConfig::default()
        })
    }
}

impl FromModel for EndpointSettings {
    type Model = EndpointInfo;

    fn from_model(endpoint: &EndpointInfo) -> Self {
        let text = |address: Option<IpAddr>| address.map(|a| a.to_string()).unwrap_or_default();
        let ipam = EndpointIpam {
            ipv4_address: text(endpoint.config.ipv4_address),
            ipv6_address: text(endpoint.config.ipv6_address),
            link_local_ips: vec![],
        };
        Self {
            ipam_config: (ipam != EndpointIpam::default()).then_some(ipam),
            links: none_if_empty_list(endpoint.config.links.clone()),
            aliases: none_if_empty_list(endpoint.config.aliases.clone()),
            // Before the container starts, only the requested MAC address is known.
            mac_address: default_if_empty(&endpoint.mac_address, &endpoint.config.mac_address),
            driver_opts: none_if_empty_map(endpoint.config.driver_opts.clone()),
            gw_priority: endpoint.config.gateway_priority,
            network_id: endpoint.network_id.to_string(),
            endpoint_id: endpoint.endpoint_id.to_string(),
            gateway: text(endpoint.gateway),
            ip_address: text(endpoint.ip_address),
            ip_prefix_len: endpoint.ip_prefix_len,
            ipv6_gateway: text(endpoint.ipv6_gateway),
            global_ipv6_address: text(endpoint.ipv6_address),
            global_ipv6_prefix_len: endpoint.ipv6_prefix_len,
            dns_names: none_if_empty_list(endpoint.dns_names.clone()),
        }
    }
}

fn parse_ip_address(text: &str, family: &str, belongs: fn(&IpAddr) -> bool) -> Result<Option<IpAddr>> {
    if text.is_empty() {
        return Ok(None);
    }
    match text.parse() {
        Ok(address) if belongs(&address) => Ok(Some(address)),
        _ => Err(Error::invalid(format!("invalid {family} address: {text}"))),
    }
}

/// Checks that a MAC address is empty or six pairs of hexadecimal digits.
pub(crate) fn validate_mac_address(text: &str) -> Result<()> {
    let pair = |part: &str| part.len() == 2 && part.chars().all(|c| c.is_ascii_hexdigit());
    let shaped = text.split([':', '-']).count() == 6 && text.split([':', '-']).all(pair);
    if text.is_empty() || shaped {
        return Ok(());
    }
    Err(Error::invalid(format!("invalid MAC address: {text}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(value: serde_json::Value) -> Result<EndpointConfig> {
        serde_json::from_value::<EndpointSettings>(value).unwrap().into_model()
    }

    #[test]
    fn requested_settings_are_read_and_assigned_ones_ignored() {
        let config = read(json!({
            "IPAMConfig": {"IPv4Address": "10.0.0.5"}, "Aliases": ["a"], "Links": ["x:y"],
            "MacAddress": "02:42:ac:11:00:02", "DriverOpts": {"k": "v"}, "IPAddress": "1.2.3.4", "NetworkID": "n"
        }))
        .unwrap();
        assert_eq!(config.ipv4_address, Some("10.0.0.5".parse().unwrap()));
        assert_eq!((config.aliases, config.links), (vec!["a".to_owned()], vec!["x:y".to_owned()]));
        let endpoint = EndpointInfo { config: read(json!({"Aliases": ["a"]})).unwrap(), ..EndpointInfo::default() };
        assert_eq!(EndpointSettings::from_model(&endpoint).aliases, Some(vec!["a".to_owned()]));
    }

    #[test]
    fn malformed_settings_are_refused() {
        for bad in [
            json!({"IPAMConfig": {"IPv4Address": "10.0.0"}}),
            json!({"IPAMConfig": {"IPv4Address": "::1"}}),
            json!({"IPAMConfig": {"LinkLocalIPs": ["169.254.1.1"]}}),
            json!({"MacAddress": "02:42"}),
        ] {
            assert!(read(bad.clone()).is_err(), "{bad}");
        }
    }
}
