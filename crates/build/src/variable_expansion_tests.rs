use super::*;
use proptest::prelude::*;

fn lookup(name: &str) -> Option<String> {
    match name {
        "x" => Some("value".into()),
        "path" => Some("/usr/local/lib.tar.gz".into()),
        "two" => Some("a b".into()),
        "empty" => Some(String::new()),
        "pattern" => Some("v?".into()),
        _ => None,
    }
}

fn check(input: &str, expect: &str) {
    assert_eq!(expand_word(input, '\\', &lookup), Ok(expect.to_owned()), "{input}");
}

fn check_words(input: &str, expect: &[&str]) {
    assert_eq!(expand_and_split_words(input, '\\', &lookup).unwrap(), expect, "{input}");
}

#[test]
fn variables() {
    check("$x", "value");
    check("a${x}b", "avalueb");
    check("$x/$nope/$x", "value//value");
    check("$xy", "");
    check("a$", "a$");
    check("$.", "$.");
    check("$1 $#", " ");
    check("$$a${$}${$:-d}", "ad");
}

#[test]
fn defaults_and_alternatives() {
    check("${nope:-d}", "d");
    check("${empty:-d}", "d");
    check("${empty-d}", "");
    check("${x:-d}", "value");
    check("${x:+set}", "set");
    check("${nope:+set}", "");
    check("${empty+set}", "set");
    check("${nope:-${x}}", "value");
    check("${nope:-a b}", "a b");
    assert_eq!(expand_word("${nope:?gone}", '\\', &lookup).unwrap_err().to_string(), "nope: gone");
    check("${x:?gone}", "value");
}

#[test]
fn prefixes_suffixes_and_replacement() {
    check("${path#*/}", "usr/local/lib.tar.gz");
    check("${path##*/}", "lib.tar.gz");
    check("${path%.*}", "/usr/local/lib.tar");
    check("${path%%.*}", "/usr/local/lib");
    check("${x#v?}", "lue");
    check("${x%zzz}", "value");
    check("${path/l/L}", "/usr/Local/lib.tar.gz");
    check("${path//l/L}", "/usr/LocaL/Lib.tar.gz");
    check("${x/$nope/_}", "_value");
    check("${x/$pattern/_}", "_lue");
}

#[test]
fn quotes_and_escapes() {
    check("'$x'", "$x");
    check("\"$x\"", "value");
    check("\\$x", "$x");
    check("\"a\\b\\\"\\$x\"", "a\\b\"$x");
    check("a\\ b", "a b");
    check("'a b' c", "a b c");
    check("ends\\", "ends");
    assert_eq!(expand_word("`$x", '`', &lookup), Ok("$x".into()));
}

#[test]
fn words_split_at_unquoted_blanks_also_from_variables() {
    check_words("$two c", &["a", "b", "c"]);
    check_words("\"$two\" c", &["a b", "c"]);
    check_words("''", &[""]);
    check_words("$nope", &[]);
}

#[test]
fn heredoc_text_keeps_its_quotes() {
    assert_eq!(expand_heredoc("'$x' \"a\" \\$x \\n", '\\', &lookup), Ok("'value' \"a\" $x \\n".into()));
}

#[test]
fn broken_words_are_errors() {
    for (input, expect) in [
        ("'a", "unexpected end of statement while looking for matching single-quote"),
        ("\"a", "unexpected end of statement while looking for matching double-quote"),
        ("${x", "syntax error: missing '}'"),
        ("${x:-a", "syntax error: missing '}'"),
        ("${}", "syntax error: bad substitution"),
        ("${x:=a}", "unsupported modifier (:=) in substitution"),
    ] {
        assert_eq!(expand_word(input, '\\', &lookup).unwrap_err().to_string(), expect, "{input}");
    }
    assert_eq!(expand_word(&"${a:-".repeat(1000), '\\', &lookup), Err(ExpandError::TooDeep));
    let huge = |_: &str| Some("x".repeat(EXPANDED_LENGTH_MAX));
    assert_eq!(expand_word("$a$a", '\\', &huge), Err(ExpandError::TooLong));
}

proptest! {
    #[test]
    fn no_text_panics(input in "[a-z$ {}:#%/?*'\"\\\\+-]{0,40}|.{0,40}") {
        let _ = expand_word(&input, '\\', &lookup);
        let _ = expand_and_split_words(&input, '`', &lookup);
        let _ = expand_heredoc(&input, '\\', &lookup);
    }
}
