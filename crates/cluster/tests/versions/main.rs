//! Tests compatibility with the encodings of older and newer versions. `golden/LEVEL.msgpack` holds the samples as that
//! level's own code wrote them.
#![allow(clippy::unwrap_used, reason = "a test's unwrap is its assertion")]

mod filler;
mod samples;

use rmpv::Value;
use samples::{Samples, samples, sent, with_types};
use skep_cluster::store::CommandRejection;
use skep_cluster::{Command, Object, Store, Write};
use skep_model::feature_level::FeatureLevel;
use skep_model::stored::Stored;
use std::fs;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/versions/golden");

#[test]
fn the_golden_bytes_of_this_level_are_up_to_date() {
    let file = format!("{GOLDEN}/{}.msgpack", FeatureLevel::OWN);
    let bytes = rmp_serde::to_vec(&samples()).unwrap();
    if std::env::var_os("SKEP_TEST_WRITE_GOLDEN").is_some() {
        fs::write(&file, &bytes).unwrap();
    }
    assert!(
        fs::read(file).ok() == Some(bytes),
        "a stored or sent type has changed: see \"Versions\" in CONTRIBUTING.md"
    );
}

#[test]
fn golden_bytes_of_every_level_are_understood() {
    let files: Vec<_> = fs::read_dir(GOLDEN).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(files.len() > 1);
    for file in files {
        let golden: Samples = skep_model::stored::decode_msgpack(&fs::read(&file).unwrap()).unwrap();
        let check = |name: &str, exact, again: fn(&Value) -> Value| {
            // A level has no samples of the types that came later.
            for value in golden.get(samples::golden_name(name)).into_iter().flatten() {
                compare(&format!("{}: {name}", file.display()), value, &again(value), exact);
            }
        };
        macro_rules! checks {
            ($($passed:ident)*; $($consumed:ident)*) => {{
                $(check(stringify!($passed), true, |value| {
                    let mut read: $passed = sent(value);
                    read.forget_unknown();
                    sent(&read)
                });)*
                $(check(stringify!($consumed), false, |value| sent(&sent::<$consumed>(value)));)*
            }};
        }
        with_types!(checks);
        check("Command", true, |value| sent(&sent::<Command>(value)));
        check("Store", true, |value| sent(&sent::<Store>(value)));
    }
}

/// Checks that `again` has all of `golden`, and with `exact` nothing else.
fn compare(path: &str, golden: &Value, again: &Value, exact: bool) {
    match (golden, again) {
        (Value::Map(golden), Value::Map(again)) => {
            for (key, value) in golden {
                let (_, found) =
                    again.iter().find(|(name, _)| name == key).unwrap_or_else(|| panic!("{path}.{key} is lost"));
                compare(&format!("{path}.{key}"), value, found, exact);
            }
            assert!(!exact || golden.len() == again.len(), "{path} has a new field without #[stored(sparse)]");
        }
        (Value::Array(golden), Value::Array(again)) if golden.len() == again.len() => {
            golden.iter().zip(again).for_each(|(golden, again)| compare(path, golden, again, exact));
        }
        _ => assert_eq!(golden, again, "{path}"),
    }
}

/// Adds a field to every struct, and replaces every variant without content. The samples' own texts are `7`.
fn modernise(value: &mut Value) {
    match value {
        Value::Map(entries) => {
            entries.iter_mut().for_each(|(_, value)| modernise(value));
            if entries.len() > 1 && entries[0].0 != "secs".into() {
                entries.push(("added".into(), Value::Binary(vec![0xff])));
            }
        }
        Value::Array(items) => items.iter_mut().for_each(modernise),
        Value::String(text) if text.as_str() != Some("7") => *value = "modern".into(),
        _ => {}
    }
}

#[test]
fn objects_of_a_newer_version_pass_through_log_and_snapshot() {
    let samples = samples();
    let kinds = [("cluster", "Cluster"), ("network", "ClusterNetwork"), ("secret", "Secret"), ("config", "Config")];
    let more = [("node", "Node"), ("service", "Service"), ("task", "Task"), ("volume", "Volume"), ("gadget", "Secret")];
    for (kind, sample) in kinds.into_iter().chain(more) {
        let mut newer = Value::Map(vec![(kind.into(), samples[sample][0].clone())]);
        modernise(&mut newer);
        let object: Object = sent(&newer);
        let key = object.key();
        let command = |id: &str, write| -> Command {
            sent(&Command { id: id.into(), at: skep_model::Timestamp(7), writes: vec![write], ..Command::default() })
        };
        compare(kind, &newer, &sent(&object), true);

        let mut store = Store::default();
        store.apply(7, &command("put", Write::Put { object, expected: 0 })).unwrap();
        let stale = store.apply(8, &command("stale", Write::Remove { key: key.clone(), expected: 6 }));
        assert_eq!(stale, Err(CommandRejection::OutOfSequence(key.clone())));
        let mut restored = Store::from_bytes(&store.to_bytes()).unwrap();
        assert_eq!((restored.objects(), restored.snapshot_sha256()), (store.objects(), store.snapshot_sha256()));
        let added = |value: &Value| value.to_string().matches("added").count();
        assert_eq!(added(&sent(&restored)), added(&newer), "{kind}");
        restored.apply(9, &command("remove", Write::Remove { key, expected: 7 })).unwrap();
        assert_eq!(restored.objects(), []);
    }
}
