//! Tests that the daemons stay responsive under heavy task churn and disk load. `SKEP_TEST_ROUNDS` sets the number of
//! rounds or replicas.

use crate::swarm::{create, formed, leader, on_all, settled_within};
use crate::{Scenario, rounds, say};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Node, Options, wait};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "sixty_replicas_come_and_go",
        options: || Options::for_test(1),
        run: sixty_replicas_come_and_go,
        every_client: false,
    },
    Scenario {
        name: "hundreds_of_replicas_are_updated_and_removed",
        options: || Options::for_test(5),
        run: |lab| hundreds_of_replicas(lab, false),
        every_client: false,
    },
    Scenario {
        name: "hundreds_of_replicas_while_daemons_die",
        options: || Options::for_test(5),
        run: |lab| hundreds_of_replicas(lab, true),
        every_client: false,
    },
];

/// In a normal run; more than sled has threads for its files.
const ROUNDS: usize = 2;
const REPLICAS_EACH: &str = "60";
const REPLICAS: usize = 80;
const SETTLE_MAX: Duration = Duration::from_secs(300);
const LIST_EVERY: Duration = Duration::from_millis(100);
/// Listing takes milliseconds on an idle machine, so a daemon that takes this long is hung.
const ANSWER_MAX: Duration = Duration::from_secs(15);

/// Lists nodes repeatedly while `work` runs, and returns the longest response time.
fn while_listing<T>(node: &Node, work: impl FnOnce() -> Result<T>) -> Result<(T, Duration)> {
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let client = scope.spawn(|| -> Result<Duration> {
            let mut longest = Duration::ZERO;
            while !over.load(Ordering::Relaxed) {
                let asked = Instant::now();
                // Without a leader the request may fail, but it must get a response.
                node.request("GET", "/nodes", None, ANSWER_MAX).context("listing nodes")?;
                longest = longest.max(asked.elapsed());
                std::thread::sleep(LIST_EVERY);
            }
            Ok(longest)
        });
        let done = work();
        over.store(true, Ordering::Relaxed);
        let longest = client.join().unwrap();
        Ok((done?, longest?))
    })
}

fn all_gone(lab: &Lab) -> Result<()> {
    on_all(lab, |node| {
        wait::within(SETTLE_MAX, "all containers to be gone", || {
            let left = node.ok(&["ps", "--all", "--quiet"])?.lines().count();
            ensure!(left == 0, "{left} on {}", node.name());
            Ok(())
        })
    })
}

fn sixty_replicas_come_and_go(lab: &mut Lab) -> Result<()> {
    formed(lab, 1)?;
    let node = lab.node(1);
    let begin = Instant::now();
    let count = rounds(ROUNDS);
    let work = || {
        for round in 1..=count {
            let come_and_go = || {
                create(node, "many", &["--replicas", REPLICAS_EACH, "busybox", "sleep", "100000"])?;
                settled_within(SETTLE_MAX, node, "many", REPLICAS_EACH.parse()?)?;
                node.ok(&["service", "rm", "many"])?;
                all_gone(lab)
            };
            come_and_go().with_context(|| format!("round {round}"))?;
        }
        Ok(())
    };
    let ((), longest) = while_listing(node, work)?;
    say(&format!(
        "{count} rounds of {REPLICAS_EACH} replicas in {:?}; nodes were listed within {longest:?}",
        begin.elapsed()
    ));
    Ok(())
}

fn hundreds_of_replicas(lab: &mut Lab, daemons_die: bool) -> Result<()> {
    formed(lab, 3)?;
    let asked = lab.node(1);
    let count = rounds(REPLICAS);
    let begin = Instant::now();
    let replicas = count.to_string();
    let work = || {
        let options = ["--replicas", &replicas, "--update-parallelism", "25", "busybox", "sleep", "100000"];
        create(asked, "many", &options)?;
        settled_within(SETTLE_MAX, asked, "many", count)?;
        asked.ok(&["service", "update", "--detach", "--env-add", "NEW=1", "many"])?;
        if daemons_die {
            // The queried manager stays up. Kill the leader if it is another node, otherwise a follower.
            let leading = leader(lab, asked)?.number();
            for victim in [if leading == 1 { 2 } else { leading }, 4] {
                lab.node(victim).kill_daemon()?;
                lab.node(victim).start_daemon()?;
            }
        }
        wait::within(SETTLE_MAX, "the update to end", || {
            let state = asked.inspect(&["service", "inspect", "many"])?["UpdateStatus"]["State"].clone();
            ensure!(state == "completed", "{state}");
            Ok(())
        })?;
        settled_within(SETTLE_MAX, asked, "many", count)?;
        wait::until("the service to be removed", || asked.ok(&["service", "rm", "many"]))?;
        all_gone(lab)
    };
    let ((), longest) = while_listing(asked, work)?;
    say(&format!("{count} replicas in {:?}; nodes were listed within {longest:?}", begin.elapsed()));
    Ok(())
}
