//! Selects the load balancer at startup, based on the `--balancer` option and kernel support.

use crate::balance::{Balancer, ipvs, nftables};
use crate::{BalancerChoice, kernel};
use skep_model::error::{Error, Result};

/// Returns the load balancer to use.
///
/// # Errors
/// The explicitly requested load balancer is unavailable.
pub(super) fn choose(choice: BalancerChoice) -> Result<Box<dyn Balancer>> {
    let has_ipvs =
        || kernel::ipvs::is_usable().map_err(|e| Error::internal(format!("cannot ask the kernel for IPVS: {e}")));
    match choice {
        BalancerChoice::Nftables => Ok(Box::new(nftables::Nftables)),
        BalancerChoice::Auto if !has_ipvs()? => Ok(Box::new(nftables::Nftables)),
        BalancerChoice::Ipvs if !has_ipvs()? => {
            Err(Error::unavailable("the kernel has no IPVS: load the ip_vs module or use --balancer nftables"))
        }
        BalancerChoice::Auto | BalancerChoice::Ipvs => Ok(Box::new(ipvs::Ipvs)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_demanded_balancer_that_cannot_be_had_is_a_clear_error() {
        let name = |choice| choose(choice).map(|balancer| balancer.name());
        assert_eq!(name(BalancerChoice::Nftables).unwrap(), "nftables");
        match name(BalancerChoice::Ipvs) {
            Ok(found) => assert_eq!((found, name(BalancerChoice::Auto).unwrap()), ("ipvs", "ipvs")),
            Err(error) => {
                assert!(error.message.contains("use --balancer nftables"), "{}", error.message);
                assert_eq!(name(BalancerChoice::Auto).unwrap(), "nftables");
            }
        }
    }
}
