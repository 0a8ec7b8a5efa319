//! Each "no" of `docs/concepts/security.md`. These are guarded by other tests:
//!
//! | no | test |
//! |---|---|
//! | a subpath leads outside its volume | `a_volume_subpath_stays_inside_its_volume` |
//! | the id 4294967295 is root | `the_reserved_user_id_is_never_root` |
//! | an internal network has a way out; a container sends to the tunnel port | those of `host_network.rs` |
//! | a container mounts in spite of its AppArmor profile | those of `tests/debian_13/apparmor.rs` |
//! | a worker gets other tasks' secrets, or a bucket's keys | `a_node_gets_only_the_secrets_of_its_own_tasks` |
//! | a worker gets other tasks' registry logins | `only_nodes_of_tasks_that_are_to_run_get_credentials` |
//! | a worker fetches other tasks' images | `a_node_gets_only_the_images_of_its_own_tasks` |
//! | a worker forges an image that is named by digest | `a_digest_is_believed_with_its_manifest_or_from_a_manager` |
//! | a worker poses as a followed node | `a_worker_cannot_take_the_place_of_a_followed_node_by_its_host_name` |
//! | a worker calls Raft, or opens a tunnel to another node | `every_method_is_tried_by_everybody` |
//! | the worker token makes a manager | `a_token_gives_the_role_it_was_made_for` |
//! | a rotated token joins | `nodes_leave_and_are_removed` |
//! | a removed node is served | `a_node_is_put_out_the_moment_it_is_removed` |
//! | the role `look` changes, execs, or reads variables, files or tokens | `console_users_and_top` |
//! | the role `look` reads configs, images or backups | `looking_reaches_no_token_no_file_and_no_other_path` |

mod access;
mod images;
mod routes;

use crate::Scenario;
use anyhow::Result;
use skep_conformance::{Lab, Options};

const fn scenario(name: &'static str, run: fn(&mut Lab) -> Result<()>) -> Scenario {
    Scenario { name, options: || Options::for_test(2), run, every_client: false }
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario("security_a_worker_does_not_choose_what_others_run", |lab| images::of_a_worker(lab)),
    scenario("security_routes_lead_only_to_what_is_published", |lab| routes::only_to_what_is_published(lab)),
    scenario("security_of_containers_workers_and_local_users", |lab| access::is_limited(lab)),
];
