//! `skep deploy`, releases, and what `stack deploy` does with builds and migrations.

mod data_protection;
pub(crate) mod forks;
mod interruptions;
mod log_history;
mod missing_nodes;
mod older_client;
mod order;
pub(crate) mod paths;
mod ports_and_names;
mod postgresql;
mod readings;
mod releases;
mod request_watch;
mod side_effects;
mod stack_commands;
mod timeline;
mod usage_history;
mod variables;

use crate::Scenario;
use crate::everyday::common::own;
use anyhow::{Result, ensure};
use skep_conformance::{Node, Options};
use std::fs;
use std::path::PathBuf;
use std::process::Output;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "deploy_of_an_app_with_postgresql_fails_no_request",
        options: || Options::for_test(5).hosts(&["one", "two", "three", "laptop", "mirror"]),
        run: |lab| postgresql::two_commands(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_stops_nothing_that_no_node_can_replace",
        options: || Options::for_test(1),
        run: |lab| missing_nodes::stops_nothing(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_rolls_a_rename_back_without_the_old_node",
        options: || Options::for_test(2),
        run: |lab| missing_nodes::rolls_back_without_the_old_node(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_keeps_the_new_version_if_the_old_has_no_node",
        options: || Options::for_test(2),
        run: |lab| missing_nodes::rollback_stops_nothing(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_keeps_a_databases_room_from_a_waiting_task",
        options: || Options::for_test(1),
        run: |lab| missing_nodes::waiting_task_takes_no_room(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_is_unchanged_for_a_client_of_0_4",
        options: || Options::for_test(1),
        run: |lab| older_client::records_no_release(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_outlives_its_client_and_the_only_manager",
        options: || Options::for_test(1),
        run: |lab| interruptions::kills(lab, &interruptions::STEPS[..2]),
        every_client: false,
    },
    Scenario {
        name: "deploy_outlives_its_leader_at_each_step",
        options: || Options::for_test(3),
        run: |lab| interruptions::kills(lab, &interruptions::STEPS),
        every_client: false,
    },
    Scenario {
        name: "deploy_detaches_is_cancelled_and_prints_json",
        options: || Options::for_test(1),
        run: |lab| interruptions::detaching_and_cancelling(lab),
        every_client: false,
    },
    Scenario {
        name: "a_wait_for_a_service_fails_when_it_is_stopped",
        options: || Options::for_test(1),
        run: |lab| interruptions::stop_during_a_wait(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_neither_repeats_nor_stops_a_withdrawn_migration",
        options: || Options::for_test(1),
        run: |lab| interruptions::migrations_of_withdrawn_releases(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_waits_for_a_database_behind_a_migration_that_does_not_run",
        options: || Options::for_test(1),
        run: |lab| order::past_a_migration_that_does_not_run(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_is_rolled_back_beside_an_unhealthy_database",
        options: || Options::for_test(1),
        run: |lab| order::back_beside_an_unhealthy_database(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_names_the_data_that_a_rollback_does_not_return_to",
        options: || Options::for_test(2),
        run: |lab| data_protection::rollback_of_a_move_to_empty_data(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_keeps_services_with_one_directory_together_when_their_move_fails",
        options: || Options::for_test(2),
        run: |lab| data_protection::failed_move_of_a_shared_directory(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_returns_a_service_to_its_directory_when_its_first_move_fails",
        options: || Options::for_test(2),
        run: |lab| data_protection::failed_first_move(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_keeps_the_path_with_the_data_when_a_rollback_or_a_move_fails",
        options: || Options::for_test(2),
        run: |lab| data_protection::failures_after_a_rename(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_does_not_advise_to_replace_a_copy_that_another_service_uses",
        options: || Options::for_test(2),
        run: |lab| data_protection::late_move_of_a_partner(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_moves_a_stopped_service_and_its_job_to_a_fresh_copy",
        options: || Options::for_test(2),
        run: |lab| data_protection::move_with_a_job(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_keeps_services_together_when_their_move_off_a_drained_node_fails",
        options: || Options::for_test(2),
        run: |lab| data_protection::failed_move_off_a_drained_node(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_through_another_manager_keeps_a_local_image",
        options: || Options::for_test(2),
        run: |lab| data_protection::local_image_through_another_manager(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_keeps_the_variables_of_an_env_file",
        options: || Options::for_test(1),
        run: |lab| variables::moved_from_an_env_file(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_of_a_variable_after_stack_deploy_can_be_rolled_back",
        options: || Options::for_test(1),
        run: |lab| variables::of_a_stack_without_releases(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_reads_a_file_as_compose_does",
        options: || Options::for_test(1),
        run: |lab| readings::as_compose(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_refuses_all_at_once_and_changes_nothing",
        options: || Options::for_test(1),
        run: |lab| readings::refusals(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_keeps_the_reading_of_a_running_stack",
        options: || Options::for_test(1),
        run: |lab| readings::switch(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_protects_data",
        options: || Options::for_test(2),
        run: |lab| data_protection::through_rollbacks_and_drains(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_with_bind_mounts_through_a_restore",
        options: || Options::for_test(3),
        run: |lab| data_protection::bind_mounts_through_a_restore(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_with_bind_mounts_and_then_stack_deploy",
        options: || Options::for_test(2),
        run: |lab| data_protection::bind_mounts_with_stack_deploy(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_with_bind_mounts_and_then_failed_updates",
        options: || Options::for_test(2),
        run: |lab| data_protection::bind_mounts_after_failed_updates(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_keeps_ten_releases",
        options: || Options::for_test(2),
        run: |lab| releases::ten_are_kept(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_fails_and_rolls_back_as_a_whole",
        options: || Options::for_test(1),
        run: |lab| releases::failures_and_rollbacks(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_that_fails_requests_is_rolled_back",
        options: || Options::for_test(1),
        run: |lab| request_watch::failing_releases(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_is_judged_by_requests_on_three_managers",
        options: || Options::for_test(3),
        run: |lab| request_watch::on_three_managers(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_keeps_loopback_ports_private",
        options: || Options::for_test(2),
        run: |lab| ports_and_names::loopback_ports(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_reports_a_port_in_use",
        options: || Options::for_test(2),
        run: |lab| ports_and_names::port_in_use(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_lets_health_checks_use_names",
        options: || Options::for_test(1),
        run: |lab| ports_and_names::health_checks_by_name(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_notices_side_effects",
        options: || Options::for_test(1),
        run: |lab| side_effects::of_releases(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_of_a_stack_gets_builds_and_runs_jobs_once",
        options: || Options::for_test(1),
        run: |lab| stack_commands::builds_and_jobs(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_has_merged_logs_and_one_off_commands",
        options: || Options::for_test(2),
        run: |lab| stack_commands::logs_and_one_offs(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_keeps_the_logs_of_ended_tasks",
        options: || Options::for_test(2),
        run: |lab| log_history::outlives_tasks(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_has_a_history_of_events",
        options: || Options::for_test(3).images(512),
        run: |lab| timeline::lasts_as_long_as_its_stack(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_has_a_history_of_usage",
        options: || Options::for_test(2),
        run: |lab| usage_history::adds_up_and_survives_restarts(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_fills_in_stored_variables",
        options: || Options::for_test(1),
        run: |lab| variables::reach_only_the_task(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_of_changed_variables_and_their_rollback",
        options: || Options::for_test(1),
        run: |lab| variables::changes_and_rollbacks(lab),
        every_client: false,
    },
];

/// A directory `shop` with an app's files, from which commands are sent to a manager.
struct Project<'a> {
    manager: &'a Node,
    directory: PathBuf,
}

impl<'a> Project<'a> {
    fn new(manager: &'a Node, files: &[(&str, &str)]) -> Result<Self> {
        let project = Self { manager, directory: manager.scratch().join("shop") };
        fs::create_dir_all(&project.directory)?;
        files.iter().try_for_each(|(name, text)| project.write(name, text))?;
        Ok(project)
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        let path = self.directory.join(name);
        fs::create_dir_all(path.parent().unwrap())?;
        Ok(fs::write(path, text)?)
    }

    /// Runs a command line of `skep` that must succeed and print each of the `expected` texts. Returns all its output.
    fn succeeds(&self, line: &str, expected: &[&str]) -> Result<String> {
        self.run(line, true, expected)
    }

    /// Like [`Self::succeeds`], for a command that must fail.
    fn fails(&self, line: &str, expected: &[&str]) -> Result<String> {
        self.run(line, false, expected)
    }

    fn run(&self, line: &str, should_succeed: bool, expected: &[&str]) -> Result<String> {
        let skep = own(self.manager).command(&line.split_whitespace().collect::<Vec<_>>());
        let mut command = std::process::Command::new("timeout");
        command.arg("180").arg(skep.get_program()).args(skep.get_args()).current_dir(&self.directory);
        command.envs(skep.get_envs().filter_map(|(key, value)| Some((key, value?))));
        check_output(line, &command.output()?, should_succeed, expected)
    }

    /// Checks how many times the job or one-shot service `shop_migrate` has run. Each run prints `migrating`.
    fn has_migrated(&self, times: usize) -> Result<()> {
        let log = self.succeeds("service logs shop_migrate", &[])?;
        ensure!(log.matches("migrating").count() == times, "not {times} runs:\n{log}");
        Ok(())
    }
}

/// Checks the exit status of `skep LINE`, and that it printed each of the `expected` texts. Returns all its output.
fn check_output(line: &str, output: &Output, should_succeed: bool, expected: &[&str]) -> Result<String> {
    let printed = String::from_utf8_lossy(&[&output.stderr[..], &output.stdout].concat()).into_owned();
    ensure!(output.status.success() == should_succeed, "skep {line}: {}\n{printed}", output.status);
    let missing: Vec<_> = expected.iter().filter(|text| !printed.contains(**text)).collect();
    ensure!(missing.is_empty(), "skep {line} did not print {missing:?}:\n{printed}");
    Ok(printed)
}
