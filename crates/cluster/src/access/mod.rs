//! Decides what identities with limited access may change.
//!
//! A stack owns objects ([`ObjectMeta::owner`]) and names ([`Claim`]), and an identity is granted stacks. The rules are
//! applied to the writes that a request results in, so that no endpoint can get around them.

mod allowed_labels;
mod allowed_specs;
mod audit_log;
mod collisions;
mod generated_names;
mod grants;
mod image_naming;
mod names;
mod ownership;
mod reference_updates;
#[cfg(test)]
mod tests;
mod transfers;

pub use allowed_labels::missing_backup_labels;
pub use allowed_specs::{
    require_allowed_network, require_allowed_service, require_allowed_task, require_own_references,
};
pub use audit_log::{is_audit_log_kept, record_audit_entry};
pub use collisions::require_no_name_collision;
pub(crate) use collisions::{describe_other_stack, require_free_generated_names, require_no_takeover};
pub use grants::{create_grant, lost_reach_warnings, remove_grant, services_out_of_reach, shared_host_warnings};
pub use image_naming::{claim_built_image, claim_image_name};
pub use names::{image_owner, is_image_id, require_removable_volume, require_usable_image, volume_owner};
pub use ownership::{authorize, authorize_writes, record_owners};
#[cfg(doc)]
use skep_model::{access::Claim, cluster::ObjectMeta};
pub use transfers::{OwnedObject, give_labelled_volume, list_owned, set_network_sharing, set_owner};
