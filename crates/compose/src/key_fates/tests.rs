use super::*;

/// Counts the keys below `shape` that need a fate, and checks that each has one.
fn count_keys(shape: &ValueShape, parent: &str) -> usize {
    match shape {
        ValueShape::Table(keys) => {
            let mut count = keys.len();
            for key in *keys {
                let path = join_path(parent, key.name);
                let [rule] = rules_for(parent, key.name).collect::<Vec<_>>()[..] else {
                    panic!("{path} needs exactly one fate");
                };
                if matches!(rule.fate, Fate::Honoured) {
                    count += count_keys(&key.shape, &path);
                }
            }
            count
        }
        ValueShape::List(of) | ValueShape::Names(of) => count_keys(of, parent),
        ValueShape::Either(shapes) => shapes.iter().map(|shape| count_keys(shape, parent)).sum(),
        _ => 0,
    }
}

#[test]
fn every_key_has_one_fate_and_every_fate_a_key() {
    assert_eq!(count_keys(&ROOT, ""), table::RULES.iter().flat_map(|rule| rule.keys.split(' ')).count());
}

fn as_code<'a>(words: impl IntoIterator<Item = &'a str>) -> String {
    words.into_iter().filter(|word| !word.is_empty()).map(|word| format!("`{word}`")).collect::<Vec<_>>().join(", ")
}

#[test]
fn the_manual_lists_the_fates() {
    let mut refused =
        "## Refused keys\n\n| under | keys | honoured values | why not others | instead |\n|---|---|---|---|---|\n"
            .to_owned();
    let mut passed = "## Keys without effect\n\n| under | keys | why |\n|---|---|---|\n".to_owned();
    let mut honoured = "## Honoured keys\n\n| under | keys | note |\n|---|---|---|\n".to_owned();
    for Rule { parent, keys, fate, note } in table::RULES {
        let start = format!("| {} | {} |", as_code([*parent]), as_code(keys.split(' ')));
        match fate {
            Fate::Honoured => honoured += &format!("{start} {note} |\n"),
            Fate::PassedOver => passed += &format!("{start} {note} |\n"),
            Fate::Refused { except, advice } => {
                refused += &format!("{start} {} | {note} | {advice} |\n", as_code(except.iter().copied()));
            }
        }
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/compose-files.md");
    let page = std::fs::read_to_string(path).unwrap();
    let expected = format!("{}{refused}\n{passed}\n{honoured}", page.split_once("## Refused keys").unwrap().0);
    if std::env::var_os("SKEP_TEST_REWRITE").is_some() {
        std::fs::write(path, expected).unwrap();
    } else {
        assert!(page == expected, "update the page: SKEP_TEST_REWRITE=1 cargo test -p skep-compose --lib");
    }
}
