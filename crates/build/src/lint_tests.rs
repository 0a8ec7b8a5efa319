use super::*;

/// Returns the violated rules with their line numbers, in order.
fn found(text: &str) -> Vec<String> {
    let checked = lint_dockerfile(text, &BTreeMap::new(), &|image| {
        (image == "known").then(|| vec!["PATH=/bin".into(), "HOME=/".into()])
    });
    assert_eq!(checked.error, None, "{text}");
    checked.warnings.iter().map(|warning| format!("{} {}", warning.line, warning.rule)).collect()
}

#[test]
fn each_rule_finds_what_it_is_for() {
    let check = |text: &str, expect: &[&str]| assert_eq!(found(text), expect, "{text}");
    check("FROM a AS b\nRUN x\nCMD [\"y\"]\n", &[]);
    check("FROM a as B\n", &["1 FromAsCasing", "1 StageNameCasing"]);
    check("FROM a\nrun x\nRUN y\n", &["2 ConsistentInstructionCasing"]);
    check("from a\nrun x\nRUN y\n", &["3 ConsistentInstructionCasing"]);
    check("FROM a\nRUN x \\\n\n  y\n", &["3 NoEmptyContinuation"]);
    check("FROM a AS context\n", &["1 ReservedStageName"]);
    check("FROM a\nCMD x\n", &["2 JSONArgsRecommended"]);
    check("FROM a\nSHELL [\"/bin/bash\", \"-c\"]\nCMD x\n", &[]);
    check("FROM a\nCMD [\"x\"]\nCMD [\"y\"]\n", &["2 MultipleInstructionsDisallowed"]);
    check("FROM a\nMAINTAINER me\n", &["2 MaintainerDeprecated"]);
    check("ARG V=1\nFROM a:$V\nFROM a:${W:-2}\n", &[]);
    check("FROM a:$V\n", &["1 UndefinedArgInFrom", "1 InvalidDefaultArgInFrom"]);
    check("ARG V\nFROM $V\n", &["2 InvalidDefaultArgInFrom"]);
    check("FROM a\nWORKDIR x\nWORKDIR /y\nWORKDIR z\n", &["2 WorkdirRelativePath"]);
    check("FROM a\nENV A b\nLABEL c d\n", &["2 LegacyKeyValueFormat", "3 LegacyKeyValueFormat"]);
    check("FROM --platform=$TARGETPLATFORM a\n", &["1 RedundantTargetPlatform"]);
    check("FROM --platform=linux/arm64 a\n", &["1 FromPlatformFlagConstDisallowed"]);
    check("FROM --platform=linux/arm64 a AS for-arm64\nFROM --platform=$BUILDPLATFORM a\n", &[]);
    check(
        "FROM a\nENV DB_PASSWORD=x PUBLIC_KEY=y\nARG TOKEN\n",
        &["2 SecretsUsedInArgOrEnv", "3 SecretsUsedInArgOrEnv"],
    );
}

#[test]
fn variables_are_undefined_only_where_all_that_is_defined_is_known() {
    let check = |text: &str, expect: &[&str]| assert_eq!(found(text), expect, "{text}");
    check("FROM known\nCOPY $X $HOME/\n", &["2 UndefinedVar"]);
    check("FROM elsewhere\nCOPY $X /\n", &[]);
    check("FROM scratch\nARG X\nCOPY $X ${Y:-z} '$no' /\n", &[]);
    check(
        "FROM known AS one\nENV X=1\nFROM one\nARG TARGETARCH\nCOPY $X $TARGETARCH /\nENV Z=$NO\n",
        &["6 UndefinedVar"],
    );
}

#[test]
fn rules_can_be_turned_off_and_errors_are_reported() {
    assert!(found("# check=skip=JSONArgsRecommended;error=true\nFROM a\nCMD x\n").is_empty());
    assert!(found("# syntax=x\n# check=skip=all\nFROM a as B\nCMD x\n").is_empty());
    let checked = lint_dockerfile("FROM a\nNOPE\n", &BTreeMap::new(), &|_| None);
    assert_eq!(checked.error, Some(("dockerfile parse error line 2: unknown instruction: NOPE".into(), 2)));
    let is_strict = |text: &str, argument: &str| {
        let given = [("BUILDKIT_DOCKERFILE_CHECK".to_owned(), (!argument.is_empty()).then(|| argument.to_owned()))];
        lint_dockerfile(text, &given.into(), &|_| None).is_strict
    };
    assert!(is_strict("# check=skip=X;error=true\nFROM a\n", "") && is_strict("FROM a\n", "error=true"));
    assert!(!is_strict("FROM a\n", "") && !is_strict("# check=error=true\nFROM a\n", "skip=all"));
    let url = |rule| LintWarning { rule, description: "", detail: String::new(), line: 1 }.documentation_url();
    assert!(url("FromAsCasing").ends_with("/rule/from-as-casing/"));
    assert!(url("JSONArgsRecommended").ends_with("/rule/json-args-recommended/"));
}
