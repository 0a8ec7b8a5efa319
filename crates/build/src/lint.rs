//! Lints a Dockerfile, with the rules and messages of BuildKit's checks. Pure.

use super::build_args::BuildArgs;
use super::parse::{self, BuildStep, Dockerfile, Instruction, LogicalLine, ShellOrExecCommand, Stage};
use super::variable_expansion;
use skep_model::image::ImageReference;
use std::collections::{BTreeMap, BTreeSet};

const SCRATCH: &str = "scratch";
const RESERVED_NAMES: [&str; 2] = ["context", SCRATCH];
/// Words that make the linter treat an `ARG` or `ENV` name as a secret, unless the name also contains `PUBLIC_WORD`.
const SECRET_WORDS: [&str; 10] =
    ["apikey", "auth", "credential", "credentials", "key", "password", "pword", "passwd", "secret", "token"];
const PUBLIC_WORD: &str = "public";

/// A lint warning about a Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LintWarning {
    pub rule: &'static str,
    pub description: &'static str,
    pub detail: String,
    /// The line number, starting at 1.
    pub line: usize,
}

impl LintWarning {
    /// Returns the URL of the rule's documentation.
    #[must_use]
    pub fn documentation_url(&self) -> String {
        let mut name = String::new();
        let mut before = None;
        for letter in self.rule.chars() {
            if letter.is_uppercase() && before.is_some_and(char::is_lowercase) {
                name.push('-');
            }
            name.push(letter.to_ascii_lowercase());
            before = Some(letter);
        }
        format!("https://docs.docker.com/go/dockerfile/rule/{}/", name.replace("jsonargs", "json-args"))
    }
}

/// A stage that `--target` can name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BuildTarget {
    pub name: String,
    pub base: String,
    pub platform: String,
    /// Whether this stage is built when no target is named.
    pub is_default: bool,
    pub line: usize,
}

/// Lists the stages of a Dockerfile.
///
/// # Errors
/// The Dockerfile cannot be parsed.
pub fn list_build_targets(text: &str) -> skep_model::Result<Vec<BuildTarget>> {
    let stages = parse::parse_dockerfile(text, "Dockerfile").map_err(super::BuildError::from)?.stages;
    let last = stages.len().saturating_sub(1);
    let target = |(index, stage): (usize, Stage)| BuildTarget {
        name: stage.name.unwrap_or_default(),
        base: stage.image,
        platform: stage.platform.unwrap_or_default(),
        is_default: index == last,
        line: stage.from.line,
    };
    Ok(stages.into_iter().enumerate().map(target).collect())
}

/// The result of linting a Dockerfile.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LintResult {
    pub warnings: Vec<LintWarning>,
    /// The parse error that prevents any build, with its line number if it has one.
    pub error: Option<(String, usize)>,
    /// Whether warnings fail the build (`error=true`).
    pub is_strict: bool,
}

/// The build argument that overrides the Dockerfile's `# check=` directive.
const SETTINGS_ARGUMENT: &str = "BUILDKIT_DOCKERFILE_CHECK";

/// Lints the Dockerfile `text`, given the `--build-arg` values in `arguments`. The callback `variables` takes a base
/// image's name and returns its environment as `NAME=value` entries, or `None` if the image is unknown.
#[must_use]
pub fn lint_dockerfile(
    text: &str,
    arguments: &BTreeMap<String, Option<String>>,
    variables: &dyn Fn(&str) -> Option<Vec<String>>,
) -> LintResult {
    let given = arguments.get(SETTINGS_ARGUMENT).and_then(Option::as_deref);
    let settings = given.or_else(|| find_check_directive(text)).unwrap_or_default();
    let mut found = LintWarnings::default();
    let error = match parse::read_logical_lines(text)
        .and_then(|lines| Ok((lines, parse::parse_dockerfile(text, "Dockerfile")?)))
    {
        Ok(((lines, _), dockerfile)) => {
            found.check_raw_dockerfile_lines(&lines);
            found.check_base_images(&dockerfile);
            found.check_stages(&dockerfile, variables);
            None
        }
        Err(error) => Some((error.to_string(), error.line())),
    };
    let mut warnings = found.0;
    warnings.retain(|warning| {
        !parse_check_directive_values(settings, "skip").any(|rule| rule == "all" || rule == warning.rule)
    });
    warnings.sort_by_key(|warning| warning.line);
    LintResult {
        warnings,
        error,
        is_strict: parse_check_directive_values(settings, "error").any(|value| value == "true"),
    }
}

/// Returns the value of a leading `# check=...` directive, such as `skip=A,B;error=true`.
fn find_check_directive(text: &str) -> Option<&str> {
    let mut top = text.lines().map_while(|line| line.strip_prefix('#')).map(str::trim);
    top.find_map(|line| line.strip_prefix("check="))
}

fn parse_check_directive_values<'a>(settings: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = settings.split(';').filter_map(|setting| setting.trim().split_once('='));
    pairs.filter(move |(key, _)| *key == name).flat_map(|(_, values)| values.split(',')).map(str::trim)
}

#[derive(Default)]
struct LintWarnings(Vec<LintWarning>);

impl LintWarnings {
    fn add(&mut self, line: usize, rule: &'static str, description: &'static str, detail: String) {
        self.0.push(LintWarning { rule, description, detail, line });
    }

    /// Runs the lint rules that need only the Dockerfile's text, not its parsed instructions.
    fn check_raw_dockerfile_lines(&mut self, lines: &[LogicalLine]) {
        let keyword = |line: &LogicalLine| line.text.split_whitespace().next().unwrap_or_default().to_owned();
        let is_lower = |word: &str| word.chars().all(char::is_lowercase);
        let lower = lines.iter().filter(|line| is_lower(&keyword(line))).count();
        let (wants_lower, majority) = if lower * 2 > lines.len() { (true, "lowercase") } else { (false, "uppercase") };
        for line in lines {
            let keyword = keyword(line);
            let fits = if wants_lower { is_lower(&keyword) } else { keyword.chars().all(char::is_uppercase) };
            if !fits {
                let detail = format!("Command '{keyword}' should match the case of the command majority ({majority})");
                self.add(
                    line.number,
                    "ConsistentInstructionCasing",
                    "All commands within the Dockerfile should use the same casing (either upper or lower)",
                    detail,
                );
            }
            if let Some(blank) = line.blank {
                self.add(
                    blank,
                    "NoEmptyContinuation",
                    "Empty continuation lines will become errors in a future release",
                    "Empty continuation line".to_owned(),
                );
            }
            let words: Vec<&str> = line.text.split_whitespace().collect();
            if !keyword.eq_ignore_ascii_case("FROM") {
                continue;
            }
            let Some(at) = words.iter().position(|word| word.eq_ignore_ascii_case("AS")) else { continue };
            if is_lower(words[0]) != is_lower(words[at]) {
                self.add(
                    line.number,
                    "FromAsCasing",
                    "The 'as' keyword should match the case of the 'from' keyword",
                    format!("'{}' and '{}' keywords' casing do not match", words[at], words[0]),
                );
            }
            if let Some(name) = words.get(at + 1).filter(|name| name.chars().any(char::is_uppercase)) {
                let detail = format!("Stage name '{name}' should be lowercase");
                self.add(line.number, "StageNameCasing", "Stage names should be lowercase", detail);
            }
        }
    }

    /// Lints the base image reference of each `FROM` instruction.
    fn check_base_images(&mut self, dockerfile: &Dockerfile) {
        let mut args = BuildArgs::new(&std::collections::BTreeMap::new(), "");
        for step in &dockerfile.global_args {
            if let Instruction::Arg(pairs) = &step.instruction {
                for (name, default) in pairs {
                    args.declare_global(name, default.clone());
                }
            }
        }
        for stage in &dockerfile.stages {
            let line = stage.from.line;
            for name in variables_without_default(&stage.image, dockerfile.escape) {
                if !args.is_global(&name) {
                    let detail = format!("FROM argument '{name}' is not declared");
                    self.add(line, "UndefinedArgInFrom", "FROM command must use declared ARGs", detail);
                }
            }
            let lookup = |name: &str| args.global_value(name);
            let base = variable_expansion::expand_word(&stage.image, dockerfile.escape, &lookup).unwrap_or_default();
            let is_bad = base.is_empty() || ImageReference::parse(&base).is_err();
            if is_bad && stage.image.contains('$') {
                self.add(
                    line,
                    "InvalidDefaultArgInFrom",
                    "Default value for global ARG results in an empty or invalid base image name",
                    format!("Default value for ARG {} results in empty or invalid base image name", stage.image),
                );
            }
            self.check_platform(stage);
            if let Some(name) = stage.name.as_deref().filter(|name| RESERVED_NAMES.contains(name)) {
                self.add(
                    line,
                    "ReservedStageName",
                    "Reserved words should not be used as stage names",
                    format!("Stage name should not use the same name as reserved stage \"{name}\""),
                );
            }
        }
    }

    fn check_platform(&mut self, stage: &Stage) {
        let Some(platform) = stage.platform.as_deref() else { return };
        if matches!(platform, "$TARGETPLATFORM" | "${TARGETPLATFORM}") {
            self.add(
                stage.from.line,
                "RedundantTargetPlatform",
                "Setting platform to predefined $TARGETPLATFORM in FROM is redundant as this is the default behavior",
                format!(
                    "Setting platform to predefined {platform} in FROM is redundant as this is the default behavior"
                ),
            );
        }
        // A constant platform is allowed if the stage's name mentions it.
        let is_named = |name: &str| platform.split('/').any(|part| name.contains(part));
        if !platform.contains('$') && !stage.name.as_deref().is_some_and(is_named) {
            self.add(
                stage.from.line,
                "FromPlatformFlagConstDisallowed",
                "FROM --platform flag should not use a constant value",
                format!("FROM --platform flag should not use constant value \"{platform}\""),
            );
        }
    }

    fn check_stages(&mut self, dockerfile: &Dockerfile, variables: &dyn Fn(&str) -> Option<Vec<String>>) {
        let mut ends: Vec<InheritedStageSettings> = Vec::new();
        for (index, stage) in dockerfile.stages.iter().enumerate() {
            let parent = super::stage_dependencies::find_stage_by_name(&dockerfile.stages, index, &stage.image);
            let mut known = match parent {
                Some(parent) => ends[parent].clone(),
                None if stage.image == SCRATCH => {
                    InheritedStageSettings { names: Some(BTreeSet::new()), ..InheritedStageSettings::default() }
                }
                None => {
                    let names = variables(&stage.image);
                    let names = names.map(|names| names.iter().map(|entry| env_entry_name(entry)).collect());
                    InheritedStageSettings { names, ..InheritedStageSettings::default() }
                }
            };
            self.check_stage(stage, dockerfile.escape, &mut known);
            ends.push(known);
        }
    }

    fn check_stage(&mut self, stage: &Stage, escape: char, known: &mut InheritedStageSettings) {
        let mut last: [Option<usize>; 3] = [None; 3];
        let mut arguments: BTreeSet<String> = BTreeSet::new();
        for step in &stage.steps {
            let is_known = |name: &str| {
                let Some(names) = &known.names else { return true };
                names.contains(name) || arguments.contains(name) || BuildArgs::is_predefined(name)
            };
            for word in words_subject_to_expansion(&step.instruction) {
                for name in variables_without_default(word, escape).into_iter().filter(|name| !is_known(name)) {
                    let detail = format!("Usage of undefined variable '${name}'");
                    self.add(step.line, "UndefinedVar", "Variables should be defined before their use", detail);
                }
            }
            let once = match &step.instruction {
                Instruction::Cmd(command) => {
                    self.check_shell_form(step, "CMD", command, known.has_shell);
                    Some((0, "CMD"))
                }
                Instruction::Entrypoint(command) => {
                    self.check_shell_form(step, "ENTRYPOINT", command, known.has_shell);
                    Some((1, "ENTRYPOINT"))
                }
                Instruction::Healthcheck(_) => Some((2, "HEALTHCHECK")),
                _ => None,
            };
            if let Some((kind, keyword)) = once
                && let Some(before) = last[kind].replace(step.line)
            {
                self.add(
                    before,
                    "MultipleInstructionsDisallowed",
                    "Multiple instructions of the same type should not be used in the same stage",
                    format!(
                        "Multiple {keyword} instructions should not be used in the same stage because only the last one will be used"
                    ),
                );
            }
            match &step.instruction {
                Instruction::Shell(_) => known.has_shell = true,
                Instruction::Maintainer(_) => self.add(
                    step.line,
                    "MaintainerDeprecated",
                    "The MAINTAINER instruction is deprecated, use a label instead to define an image author",
                    "Maintainer instruction is deprecated in favor of using label".to_owned(),
                ),
                Instruction::Workdir(path) if path.starts_with('/') || path.starts_with('$') => known.has_workdir = true,
                Instruction::Workdir(path) if !known.has_workdir => self.add(
                    step.line,
                    "WorkdirRelativePath",
                    "Relative workdir without an absolute workdir declared within the build can have unexpected results if the base image changes",
                    format!("Relative workdir \"{path}\" can have unexpected results if the base image changes"),
                ),
                Instruction::Env(pairs) => {
                    self.check_secret_names(step, "ENV", pairs.iter().map(|(name, _)| name));
                    self.check_legacy_key_value(step, "ENV");
                    if let Some(names) = &mut known.names {
                        names.extend(pairs.iter().map(|(name, _)| name.clone()));
                    }
                }
                Instruction::Arg(pairs) => {
                    self.check_secret_names(step, "ARG", pairs.iter().map(|(name, _)| name));
                    arguments.extend(pairs.iter().map(|(name, _)| name.clone()));
                }
                Instruction::Label(_) => self.check_legacy_key_value(step, "LABEL"),
                _ => {}
            }
        }
    }

    fn check_shell_form(&mut self, step: &BuildStep, keyword: &str, command: &ShellOrExecCommand, has_shell: bool) {
        if matches!(command, ShellOrExecCommand::Shell(_)) && !has_shell {
            self.add(
                step.line,
                "JSONArgsRecommended",
                "JSON arguments recommended for ENTRYPOINT/CMD to prevent unintended behavior related to OS signals",
                format!(
                    "JSON arguments recommended for {keyword} to prevent unintended behavior related to OS signals"
                ),
            );
        }
    }

    fn check_secret_names<'a>(&mut self, step: &BuildStep, keyword: &str, names: impl Iterator<Item = &'a String>) {
        for name in names {
            let lower = name.to_lowercase();
            let mut parts = lower.split('_');
            if !lower.split('_').any(|part| part == PUBLIC_WORD) && parts.any(|part| SECRET_WORDS.contains(&part)) {
                self.add(
                    step.line,
                    "SecretsUsedInArgOrEnv",
                    "Sensitive data should not be used in the ARG or ENV commands",
                    format!("Do not use ARG or ENV instructions for sensitive data ({keyword} \"{name}\")"),
                );
            }
        }
    }

    /// Warns about the legacy `ENV name value` syntax.
    fn check_legacy_key_value(&mut self, step: &BuildStep, keyword: &str) {
        if step.text.split_whitespace().nth(1).is_some_and(|first| !first.contains('=')) {
            self.add(
                step.line,
                "LegacyKeyValueFormat",
                "Legacy key/value format with whitespace separator should not be used",
                format!("\"{keyword} key=value\" should be used instead of legacy \"{keyword} key value\" format"),
            );
        }
    }
}

/// The linter's knowledge of a stage that later stages inherit through `FROM`: its environment variables, and whether
/// it set `WORKDIR` and `SHELL`.
#[derive(Debug, Clone, Default)]
struct InheritedStageSettings {
    /// Names of the defined environment variables; `None` if the base image is not available locally.
    names: Option<BTreeSet<String>>,
    has_workdir: bool,
    has_shell: bool,
}

fn env_entry_name(entry: &str) -> String {
    entry.split('=').next().unwrap_or_default().to_owned()
}

/// Returns the instruction's words that undergo variable expansion.
fn words_subject_to_expansion(instruction: &Instruction) -> Vec<&str> {
    match instruction {
        Instruction::Env(pairs) | Instruction::Label(pairs) => pairs.iter().map(|(_, value)| value.as_str()).collect(),
        Instruction::Workdir(word) | Instruction::User(word) | Instruction::StopSignal(word) => vec![word],
        Instruction::Expose(words) | Instruction::Volume(words) => words.iter().map(String::as_str).collect(),
        Instruction::Transfer(transfer) => {
            let paths = transfer.sources.iter().filter_map(|source| match source {
                parse::CopySource::Path(path) => Some(path.as_str()),
                parse::CopySource::Inline(_) => None,
            });
            paths.chain([transfer.destination.as_str()]).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the variable names that `text` uses as `$NAME` or `${NAME}`. Uses such as `${NAME:-x}` are skipped, because
/// they are valid even if the variable is undefined.
fn variables_without_default(text: &str, escape: char) -> Vec<String> {
    let mut names = Vec::new();
    let mut rest = text.chars().peekable();
    let mut is_quoted = false;
    let is_part = |c: &char| c.is_ascii_alphanumeric() || *c == '_';
    while let Some(c) = rest.next() {
        match c {
            c if c == escape && !is_quoted => {
                rest.next();
            }
            '\'' => is_quoted = !is_quoted,
            '$' if !is_quoted => {
                let has_braces = rest.next_if_eq(&'{').is_some();
                let mut name = String::new();
                while let Some(part) = rest.next_if(is_part) {
                    name.push(part);
                }
                let is_plain = !has_braces || rest.next_if_eq(&'}').is_some();
                if is_plain && name.starts_with(|c: char| !c.is_ascii_digit()) {
                    names.push(name);
                }
            }
            _ => {}
        }
    }
    names
}

#[cfg(test)]
#[path = "lint_tests.rs"]
mod tests;
