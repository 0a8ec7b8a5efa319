//! Changes the legs of running containers.

use crate::network::Networks;
use crate::network::legs::interface_of;
use skep_model::Result;
use skep_model::container::{ContainerInfo, EndpointInfo};
use skep_model::netstate::{ConnectRequest, EndpointNames};
use std::path::Path;

impl Networks {
    /// Gives a running container one more leg.
    pub(crate) async fn connect_running(
        &self,
        info: &ContainerInfo,
        name: &str,
        wish: &EndpointInfo,
    ) -> Result<EndpointInfo> {
        let leg = self.lock().reserve_leg(info, name, wish)?;
        let mut with_leg = info.clone();
        with_leg.endpoints.insert(name.to_owned(), leg.clone());
        let mut request = self.connect_request(&with_leg, Path::new(&info.sandbox_key));
        let present: Vec<String> = info.endpoints.values().map(|leg| leg.endpoint_id.0.clone()).collect();
        request.endpoints.retain(|endpoint| !present.contains(&endpoint.id.0));
        for endpoint in &mut request.endpoints {
            // Those who are there keep their names and the default route, if they have one.
            if interface_of(&leg.config).is_none() {
                endpoint.interface = format!("eth{}", next_interface(info));
            }
            endpoint.default_route &= info.endpoints.values().all(|leg| leg.gateway.is_none());
            endpoint.ports.clear();
        }
        let request = ConnectRequest { endpoints: request.endpoints, resolver: request.resolver };
        if let Err(error) = self.netd.connect(request).await {
            self.lock().release_leg(info, &leg);
            return Err(error);
        }
        self.emit("connect", info, &leg);
        if !leg.dns_names.is_empty() {
            self.resolve_through_us(info)?;
        }
        Ok(leg)
    }

    /// Others on its networks call a container by its new name, and no more by the old one.
    pub(crate) async fn rename_legs(&self, info: &ContainerInfo) {
        let connected: Vec<&EndpointInfo> = info.endpoints.values().filter(|leg| !leg.endpoint_id.is_empty()).collect();
        {
            let mut state = self.lock();
            connected.iter().for_each(|leg| state.note_leg(info, leg));
        }
        let named = connected.iter().filter(|leg| !leg.dns_names.is_empty());
        let names: EndpointNames = named.map(|leg| (leg.endpoint_id.clone(), leg.dns_names.clone())).collect();
        if !names.is_empty()
            && let Err(error) = self.netd.rename(names).await
        {
            tracing::warn!(id = %info.id, %error, "the container keeps its old name on its networks until its next start");
        }
    }

    /// Takes a leg from a running container, and frees its addresses.
    pub(crate) async fn disconnect_running(&self, info: &ContainerInfo, leg: &EndpointInfo) -> Result<()> {
        self.netd.disconnect_endpoint(&leg.endpoint_id).await?;
        self.lock().release_leg(info, leg);
        Ok(())
    }

    /// With its first network that has names, a container that asked the host's servers asks us.
    fn resolve_through_us(&self, info: &ContainerInfo) -> Result<()> {
        let (before, after) = self.resolver_texts(info);
        // What the user wrote there stays.
        if std::fs::read_to_string(&info.resolv_conf_path).is_ok_and(|present| present == before) {
            // In place: the container has this very file mounted.
            std::fs::write(&info.resolv_conf_path, after)?;
        }
        Ok(())
    }
}

/// The lowest number that cannot be an interface's: one leg more than there are, unless
/// some were disconnected meanwhile, whose numbers are not used again.
fn next_interface(info: &ContainerInfo) -> usize {
    let connected = info.endpoints.values().filter(|leg| !leg.endpoint_id.is_empty()).count();
    let inside = Path::new("/proc").join(info.state.pid.to_string()).join("net/dev");
    let text = std::fs::read_to_string(inside).unwrap_or_default();
    let numbers = text.lines().filter_map(|line| line.trim().strip_prefix("eth")?.split(':').next()?.parse().ok());
    numbers.map(|number: usize| number + 1).max().unwrap_or(connected)
}
