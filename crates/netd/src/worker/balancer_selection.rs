//! Selects the load balancer at startup, based on the `--balancer` option and kernel support.

use crate::load_balancer::{LoadBalancer, ipvs, nftables};
use crate::{LoadBalancerSetting, kernel};
use skep_model::error::{Error, Result};
use std::io;

/// Returns the load balancer to use.
///
/// # Errors
/// The explicitly requested load balancer is unavailable.
pub(super) fn choose_load_balancer(choice: LoadBalancerSetting) -> Result<Box<dyn LoadBalancer>> {
    choose_balancer_with_ipvs_probe(choice, kernel::ipvs::is_ipvs_usable)
}

/// Returns the load balancer for `choice`. Calls `probe_ipvs` only if its result matters, because probing loads a
/// kernel module.
fn choose_balancer_with_ipvs_probe(
    choice: LoadBalancerSetting,
    probe_ipvs: impl FnOnce() -> io::Result<bool>,
) -> Result<Box<dyn LoadBalancer>> {
    if choice == LoadBalancerSetting::Nftables {
        return Ok(Box::new(nftables::NftablesBalancer));
    }
    let has_ipvs =
        probe_ipvs().map_err(|error| Error::internal(format!("cannot probe the kernel for IPVS: {error}")))?;
    if has_ipvs {
        Ok(Box::new(ipvs::IpvsBalancer))
    } else if choice == LoadBalancerSetting::Auto {
        Ok(Box::new(nftables::NftablesBalancer))
    } else {
        Err(Error::unavailable("the kernel has no IPVS: load the ip_vs module or use --balancer nftables"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipvs_is_preferred_and_its_absence_is_an_error_only_if_it_was_requested() {
        let chosen =
            |choice, has_ipvs| choose_balancer_with_ipvs_probe(choice, || Ok(has_ipvs)).map(|balancer| balancer.name());
        assert_eq!(chosen(LoadBalancerSetting::Auto, true).unwrap(), "ipvs");
        assert_eq!(chosen(LoadBalancerSetting::Auto, false).unwrap(), "nftables");
        assert_eq!(chosen(LoadBalancerSetting::Ipvs, true).unwrap(), "ipvs");
        assert!(chosen(LoadBalancerSetting::Ipvs, false).unwrap_err().message.contains("use --balancer nftables"));
        let unprobed =
            choose_balancer_with_ipvs_probe(LoadBalancerSetting::Nftables, || panic!("IPVS must not be probed"));
        assert_eq!(unprobed.unwrap().name(), "nftables");
    }
}
