//! `swarm init`: a new swarm, one of a backup, or the present one with this manager alone.

use super::{Member, Shared, State, on_runtime};
use crate::address;
use crate::facts;
use crate::membership::{Membership, Named};
use crate::role_rules::{ALREADY_MEMBER, LOCKED, check_init, not_ready};
use skep_api::backend::InitRequest;
use skep_identity::Identity;
use skep_manager::{Manager, SwarmInit};
use skep_model::id::NodeId;
use skep_model::{Error, Result};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// How long founding waits for the node's own session.
const FIRST_SESSION_MAX: Duration = Duration::from_secs(5);

impl Shared {
    pub(crate) async fn found(&self, request: InitRequest) -> Result<NodeId> {
        let member = match self.state() {
            State::Outside => self.found_new(request).await?,
            State::Member(member) if request.force_new_cluster && member.is_manager() => {
                self.found_anew(&member, &request).await?
            }
            State::Locked(_) if request.force_new_cluster => return Err(Error::unavailable(LOCKED)),
            State::Broken(reason) if request.force_new_cluster => return Err(Error::unavailable(reason)),
            State::Member(_) | State::Pending | State::Locked(_) | State::Broken(_) => {
                return Err(Error::unavailable(ALREADY_MEMBER));
            }
        };
        // The first look at the swarm should find its node ready; the swarm is there in any case.
        let mut view = member.view.clone();
        let _ = tokio::time::timeout(FIRST_SESSION_MAX, view.wait_for(|view| view.connected)).await;
        Ok(member.node_id.clone())
    }

    async fn found_new(&self, request: InitRequest) -> Result<Arc<Member>> {
        check_init(&request)?;
        let membership = self.founding(&request)?;
        self.set(State::Pending);
        let founded = self.try_found(request, membership).await;
        self.settle(&founded)?;
        founded
    }

    async fn try_found(&self, request: InitRequest, membership: Membership) -> Result<Arc<Member>> {
        self.around.store.save(&membership)?;
        let system = self.around.system.borrow().clone();
        let init = SwarmInit {
            spec: request.spec,
            default_address_pools: request.default_addr_pool,
            subnet_size: request.subnet_size,
            data_path_port: request.data_path_port,
            data_path_address: membership.data_path_addr.clone(),
            availability: request.availability,
            description: facts::node_description(system, &[]).await,
        };
        let config = self.manager_config(&membership);
        let founding = async move {
            match request.restore {
                Some(backup) => Manager::restore(config, init, backup.file, backup.secret).await,
                None => Manager::bootstrap(config, init).await,
            }
        };
        let manager = on_runtime(&self.around.manager_runtime, founding).await?;
        let identity = manager.identity().clone();
        self.member(membership, identity, Some(manager)).await
    }

    /// `--force-new-cluster`: keeps this manager and what it knows, and drops the others. Its own
    /// manager may be down, for example because this machine has another address now.
    async fn found_anew(&self, former: &Member, request: &InitRequest) -> Result<Arc<Member>> {
        let membership = self.moved(&former.membership, request)?;
        let Some(parts) = former.parts.lock().await.take() else { return Err(not_ready()) };
        self.set(State::Pending);
        let identity = parts.identity.clone();
        parts.shutdown().await;
        let alone = self.go_on_alone(&membership, &identity).await;
        let (membership, manager, failure) = match alone {
            Ok(manager) => (membership, Some(manager), None),
            // It goes on as it was.
            Err(error) => (former.membership.clone(), None, Some(error)),
        };
        let member = self.member(membership, identity, manager).await;
        self.set(match &member {
            Ok(member) => State::Member(member.clone()),
            Err(error) => State::Broken(error.message.clone()),
        });
        failure.map_or(member, Err)
    }

    async fn go_on_alone(&self, membership: &Membership, identity: &Identity) -> Result<Manager> {
        let alone = Manager::force_new_cluster(self.manager_config(membership), identity.clone());
        let manager = on_runtime(&self.around.manager_runtime, alone).await?;
        match self.around.store.save(membership) {
            Ok(()) => Ok(manager),
            Err(error) => {
                manager.shutdown().await;
                Err(error)
            }
        }
    }

    /// Where a manager that goes on alone is found: as a new one would be if the user says anything
    /// of it, else where it was. Clients always send the listen address, so its default says nothing.
    fn moved(&self, present: &Membership, request: &InitRequest) -> Result<Membership> {
        let is_kept = request.advertise_addr.is_empty()
            && address::is_default_listen(&request.listen_addr)
            && !present.advertise_addr.is_empty();
        if !is_kept {
            return self.founding(request);
        }
        let data_path = address::data_path(&request.data_path_addr, &address::interfaces())?;
        let data_path_addr = data_path.map_or_else(|| present.data_path_addr.clone(), |ip| ip.to_string());
        Ok(Membership { data_path_addr, managers: Vec::new(), moved_from: None, ..present.clone() })
    }

    /// The addresses of a swarm's first manager.
    fn founding(&self, request: &InitRequest) -> Result<Membership> {
        let interfaces = address::interfaces();
        let ours = self.own_subnets();
        let default = &self.around.default_advertise_addr;
        let listen = address::listen(&request.listen_addr, &interfaces)?;
        let advertise = address::advertise(&request.advertise_addr, default, listen, &interfaces, &ours)?;
        address::check_local(listen, advertise, &interfaces, &ours)?;
        let data_path = address::data_path(&request.data_path_addr, &interfaces)?.unwrap_or(advertise.ip);
        Ok(Membership {
            listen_addr: SocketAddr::new(listen.ip, listen.port),
            advertise_addr: advertise.to_string(),
            data_path_addr: data_path.to_string(),
            named: Named {
                advertise: Some(request.advertise_addr.clone()),
                data_path: Some(request.data_path_addr.clone()),
            },
            managers: Vec::new(),
            moved_from: None,
            leaving: false,
        })
    }
}
