//! Checks that every command and flag of docker compose 5 is accepted. In the tables, `f/file` denotes a flag with the
//! short form `-f`.

use crate::flags::SkepCli;
use clap::{Arg, Command};

/// The commands and their flags as listed by `docker compose COMMAND --help`, without the global `--dry-run`.
const LISTED: &[(&str, &str)] = &[
    ("", "all-resources ansi compatibility env-file f/file parallel profile progress project-directory p/project-name"),
    ("attach", "detach-keys index no-stdin sig-proxy"),
    ("bridge", ""),
    (
        "build",
        "build-arg builder check m/memory no-cache print provenance pull push q/quiet sbom ssh with-dependencies",
    ),
    ("commit", "a/author c/change index m/message p/pause"),
    (
        "config",
        "environment format hash images lock-image-digests models networks no-consistency no-env-resolution no-interpolate no-normalize no-path-resolution o/output profiles q/quiet resolve-image-digests services variables volumes",
    ),
    ("cp", "all a/archive L/follow-link index"),
    ("create", "build force-recreate no-build no-recreate pull quiet-pull remove-orphans scale y/yes"),
    ("down", "remove-orphans rmi t/timeout v/volumes"),
    ("events", "json since until"),
    ("exec", "d/detach e/env index T/no-tty privileged u/user w/workdir"),
    ("export", "index o/output"),
    ("images", "format q/quiet"),
    ("kill", "remove-orphans s/signal"),
    ("logs", "f/follow index no-color no-log-prefix since n/tail t/timestamps until"),
    ("ls", "a/all filter format q/quiet"),
    ("pause", ""),
    ("port", "index protocol"),
    ("ps", "a/all filter format no-trunc orphans q/quiet services status"),
    ("publish", "app oci-version resolve-image-digests with-env y/yes"),
    ("pull", "ignore-buildable ignore-pull-failures include-deps policy q/quiet"),
    ("push", "ignore-push-failures include-deps q/quiet"),
    ("restart", "no-deps t/timeout"),
    ("rm", "f/force s/stop v/volumes"),
    (
        "run",
        "build cap-add cap-drop d/detach entrypoint e/env env-from-file i/interactive l/label name no-deps T/no-tty p/publish pull q/quiet quiet-build quiet-pull remove-orphans rm P/service-ports use-aliases u/user v/volume w/workdir",
    ),
    ("scale", "no-deps"),
    ("start", "wait wait-timeout"),
    ("stats", "a/all format no-stream no-trunc"),
    ("stop", "t/timeout"),
    ("top", ""),
    ("unpause", ""),
    (
        "up",
        "abort-on-container-exit abort-on-container-failure always-recreate-deps attach attach-dependencies build d/detach exit-code-from force-recreate menu no-attach no-build no-color no-deps no-log-prefix no-recreate no-start pull quiet-build quiet-pull remove-orphans V/renew-anon-volumes scale t/timeout timestamps wait wait-timeout w/watch y/yes",
    ),
    ("version", "f/format short"),
    ("volumes", "format q/quiet"),
    ("wait", "down-project"),
    ("watch", "no-up prune quiet"),
];

/// Flags that docker compose accepts but does not list.
const HIDDEN: &[(&str, &str)] = &[
    ("", "verbose workdir no-ansi"),
    ("build", "compress force-rm no-rm parallel progress"),
    ("exec", "i/interactive t/tty"),
    ("run", "t/tty"),
    ("pull", "parallel no-parallel"),
    ("rm", "a/all"),
];

fn has(command: &Command, flag: &str) -> bool {
    let (short, long) = flag.split_once('/').map_or((None, flag), |(short, long)| (short.chars().next(), long));
    let is_named = |arg: &Arg| {
        arg.get_long() == Some(long) || arg.get_all_aliases().into_iter().flatten().any(|alias| alias == long)
    };
    command.get_arguments().any(|arg| is_named(arg) && (short.is_none() || arg.get_short() == short))
}

#[test]
fn every_command_and_flag_of_the_reference_is_taken() {
    let mut grammar = SkepCli::command_for_help();
    grammar.build();
    let compose = grammar.find_subcommand("compose").unwrap();
    let mut missing = Vec::new();
    for (name, flags) in LISTED.iter().chain(HIDDEN) {
        let Some(command) = (if name.is_empty() { Some(compose) } else { compose.find_subcommand(name) }) else {
            missing.push((*name).to_owned());
            continue;
        };
        // Unsupported commands accept any arguments.
        let is_refused = matches!(*name, "bridge" | "publish");
        let flags = flags.split_whitespace().chain(["dry-run"]).filter(|_| !is_refused);
        missing.extend(flags.filter(|flag| !has(command, flag)).map(|flag| format!("{name} {flag}")));
    }
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn what_people_type_every_day_is_read() {
    for line in [
        "exec -it web sh -c ls",
        "exec -T web env",
        "run --rm -it web sh",
        "up -d -y --quiet-build",
        "up -w --menu=false",
        "up --abort-on-container-failure web",
        "--ansi never --progress plain up -d",
        "--dry-run down -v",
        "up --dry-run",
        "publish --app registry/x",
        "ps --orphans=false --format json",
    ] {
        let words = ["skep", "compose"].into_iter().chain(line.split_whitespace());
        assert!(SkepCli::parse_command_line(words).is_ok(), "{line}");
    }
    // All arguments after the container's command belong to that command.
    let crate::flags::TopLevelCommand::Compose(flags) =
        SkepCli::parse_command_line("skep compose exec web tool --dry-run".split_whitespace()).unwrap().verb
    else {
        panic!("compose")
    };
    assert!(!flags.manner.dry_run);
}
