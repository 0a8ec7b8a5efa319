//! Docker's `config.json`. All registry credentials are read and written here, either in the file itself or through its
//! credential helpers.

use anyhow::{Context, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};
use skep_os::{AtomicFile, Durability};
use std::collections::BTreeSet;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Once, OnceLock};

/// The key under which Docker clients store Docker Hub credentials.
pub(crate) const DOCKER_HUB: &str = "https://index.docker.io/v1/";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// A function that runs a credential helper with its name, command and stdin, and returns its stdout.
type CredentialHelper = dyn Fn(&str, &str, &str) -> anyhow::Result<String>;

/// The content of `config.json`.
pub(crate) struct DockerConfig {
    content: Value,
}

/// Where a login was stored.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CredentialsLocation {
    WithHelper,
    /// Stored unencrypted in this config file.
    InFile(PathBuf),
}

/// Normalizes a registry address to the `host[:port]` key under which its credentials are stored. Accepts the spellings
/// that users type and that older Docker clients wrote to `config.json`.
pub(crate) fn normalize_registry_address(address: &str) -> String {
    let address = address.trim();
    let bare = address.strip_prefix("https://").or_else(|| address.strip_prefix("http://")).unwrap_or(address);
    match bare.split('/').next().unwrap_or_default() {
        "" | "docker.io" | "index.docker.io" => DOCKER_HUB.to_owned(),
        host => host.to_owned(),
    }
}

impl DockerConfig {
    /// Reads `config.json`. A missing or empty file is an empty config.
    ///
    /// # Errors
    /// The file cannot be read or is not a JSON object.
    pub(crate) fn read() -> anyhow::Result<Self> {
        // A process without a home directory, such as the daemon's console, has no file.
        let Ok(path) = config_path() else { return Ok(Self { content: json!({}) }) };
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            other => other.with_context(|| path.display().to_string())?,
        };
        Self::parse(&bytes).with_context(|| format!("{} is not the JSON of docker's clients", path.display()))
    }

    /// Reads `config.json`. On error, prints a warning and returns an empty config without credentials.
    pub(crate) fn read_or_default_with_warning() -> Self {
        Self::read().unwrap_or_else(|error| {
            static WARNED: Once = Once::new();
            WARNED
                .call_once(|| eprintln!("WARNING: no credentials for registries are used, and no proxies: {error:#}"));
            Self { content: json!({}) }
        })
    }

    fn parse(bytes: &[u8]) -> anyhow::Result<Self> {
        let bytes = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes);
        if bytes.trim_ascii().is_empty() {
            return Ok(Self { content: json!({}) });
        }
        let content: Value = serde_json::from_slice(bytes)?;
        if content.is_object() { Ok(Self { content }) } else { Err(anyhow!("it holds no object")) }
    }

    /// Returns a string setting, such as `psFormat`.
    pub(crate) fn string_setting(&self, name: &str) -> Option<String> {
        Some(find_field_ignore_case(&self.content, name)?.as_str()?.to_owned())
    }

    /// Returns the proxy variables for containers and builds on the daemon at `host`.
    pub(crate) fn proxy_variables(&self, host: &str) -> Vec<(String, String)> {
        let proxies = find_field_ignore_case(&self.content, "proxies");
        let Some(settings) = proxies.and_then(|all| all.get(host).or_else(|| all.get("default"))) else {
            return Vec::new();
        };
        let mut variables = Vec::new();
        for kind in ["http", "https", "ftp", "all", "no"] {
            let value = find_field_ignore_case(settings, &format!("{kind}Proxy")).and_then(Value::as_str);
            if let Some(value) = value.filter(|value| !value.is_empty()) {
                let name = format!("{kind}_proxy");
                variables.extend([name.to_ascii_uppercase(), name].map(|name| (name, value.to_owned())));
            }
        }
        variables
    }

    /// Adds those of the [proxy variables](Self::proxy_variables) that a container's `env` does not name.
    pub(crate) fn add_proxy_variables(&self, host: &str, env: &mut Option<Vec<String>>) {
        for (name, value) in self.proxy_variables(host) {
            let env = env.get_or_insert_default();
            if !env.iter().any(|entry| entry.split('=').next() == Some(&name)) {
                env.push(format!("{name}={value}"));
            }
        }
    }

    /// Returns the stored credentials for `registry`.
    pub(crate) fn credentials(&self, registry: &str) -> Option<Value> {
        self.credentials_using_helper(registry, &run_credential_helper)
    }

    /// Returns the stored credentials of every registry in the config.
    pub(crate) fn all_credentials(&self) -> Map<String, Value> {
        let named = ["auths", "credHelpers"]
            .into_iter()
            .filter_map(|name| find_field_ignore_case(&self.content, name)?.as_object());
        let registries: BTreeSet<String> =
            named.flat_map(Map::keys).map(|address| normalize_registry_address(address)).collect();
        registries.into_iter().filter_map(|registry| Some((registry.clone(), self.credentials(&registry)?))).collect()
    }

    fn credentials_using_helper(&self, registry: &str, run: &CredentialHelper) -> Option<Value> {
        let registry = normalize_registry_address(registry);
        let of_helper = self.credential_helper_name(&registry).and_then(|program| {
            let said = run(&program, "get", &registry).and_then(|said| Ok(serde_json::from_str::<Value>(&said)?));
            match said {
                Ok(response) => parse_helper_credentials(&response),
                Err(error) if error.to_string().contains("credentials not found") => None,
                Err(error) => {
                    eprintln!("WARNING: no credentials for {registry}: {program}: {error:#}");
                    None
                }
            }
        });
        // The file may still have an expired login from before the helper.
        of_helper.or_else(|| self.auth_entries(&registry).into_iter().find_map(|(_, entry)| parse_auth_entry(entry)))
    }

    /// Stores a login with the configured credential helper, or else in the file.
    ///
    /// # Errors
    /// The helper fails, or the file cannot be written. The login is not stored then.
    pub(crate) fn log_in(
        &mut self,
        registry: &str,
        username: &str,
        password: &str,
    ) -> anyhow::Result<CredentialsLocation> {
        let kept = self.store_login(registry, username, password, &run_credential_helper)?;
        self.write()?;
        Ok(kept)
    }

    fn store_login(
        &mut self,
        registry: &str,
        username: &str,
        password: &str,
        run: &CredentialHelper,
    ) -> anyhow::Result<CredentialsLocation> {
        let registry = normalize_registry_address(registry);
        let helper = self.credential_helper_name(&registry);
        if let Some(program) = &helper {
            let login = json!({"ServerURL": registry, "Username": username, "Secret": password});
            run(program, "store", &login.to_string()).with_context(|| program.clone())?;
        }
        self.remove_auth_entries(&registry);
        let entry = match &helper {
            Some(_) => json!({}),
            None => json!({"auth": STANDARD.encode(format!("{username}:{password}"))}),
        };
        let name = ["auths", "Auths"].into_iter().find(|name| self.content.get(name).is_some()).unwrap_or("auths");
        self.content[name][registry] = entry;
        if helper.is_some() {
            Ok(CredentialsLocation::WithHelper)
        } else {
            Ok(CredentialsLocation::InFile(config_path()?))
        }
    }

    /// Removes a login. Returns `false` if there was none.
    ///
    /// # Errors
    /// The helper fails, or the file cannot be written.
    pub(crate) fn log_out(&mut self, registry: &str) -> anyhow::Result<bool> {
        let registry = normalize_registry_address(registry);
        let was_known = self.remove_auth_entries(&registry);
        if let Some(program) = self.credential_helper_name(&registry) {
            match run_credential_helper(&program, "erase", &registry) {
                Err(error) if !error.to_string().contains("credentials not found") => {
                    return Err(error.context(program));
                }
                _ => {}
            }
        }
        if was_known {
            self.write()?;
        }
        Ok(was_known)
    }

    /// Returns the `auths` entries for a registry, under any form of its address.
    fn auth_entries(&self, registry: &str) -> Vec<(&String, &Value)> {
        let entries = find_field_ignore_case(&self.content, "auths").and_then(Value::as_object);
        let mut found: Vec<_> = entries
            .into_iter()
            .flatten()
            .filter(|(address, _)| normalize_registry_address(address) == registry)
            .collect();
        found.sort_by_key(|(address, _)| *address != registry);
        found
    }

    fn remove_auth_entries(&mut self, registry: &str) -> bool {
        let addresses: Vec<String> =
            self.auth_entries(registry).into_iter().map(|(address, _)| address.clone()).collect();
        let Some(entries) = find_field_ignore_case_mut(&mut self.content, "auths").and_then(Value::as_object_mut)
        else {
            return false;
        };
        addresses.iter().filter(|address| entries.remove(*address).is_some()).count() > 0
    }

    /// Returns the name of the credential helper for a registry, if one is configured.
    fn credential_helper_name(&self, registry: &str) -> Option<String> {
        let own = find_field_ignore_case(&self.content, "credHelpers").and_then(Value::as_object).and_then(|helpers| {
            helpers.iter().find(|(address, _)| normalize_registry_address(address) == registry)?.1.as_str()
        });
        let name = own
            .or_else(|| find_field_ignore_case(&self.content, "credsStore")?.as_str())
            .filter(|name| !name.is_empty())?;
        Some(format!("docker-credential-{name}"))
    }

    /// Atomically writes `config.json`, readable only by the user. If the path is a symlink, its target is replaced.
    fn write(&self) -> anyhow::Result<()> {
        let named = config_path()?;
        let path = std::fs::canonicalize(&named).unwrap_or(named);
        let directory = path.parent().context("the client's configuration path has no parent directory")?;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let text = serde_json::to_string_pretty(&self.content)?;
        let file = AtomicFile::new(&path).allow_concurrent_writers().durability(Durability::Whole);
        file.write(text.as_bytes()).with_context(|| path.display().to_string())
    }
}

/// The configuration directory set by `--config`.
static CONFIG_DIR: OnceLock<PathBuf> = OnceLock::new();

/// Overrides the configuration directory for the rest of the process.
pub(crate) fn set_config_dir(directory: PathBuf) {
    // A process has only one command line, so a second call can be ignored.
    let _ = CONFIG_DIR.set(directory);
}

fn config_path() -> anyhow::Result<PathBuf> {
    Ok(config_dir()?.join("config.json"))
}

/// Returns the Docker client configuration directory.
///
/// # Errors
/// Neither `DOCKER_CONFIG` nor `HOME` is set.
pub(crate) fn config_dir() -> anyhow::Result<PathBuf> {
    if let Some(directory) = CONFIG_DIR.get() {
        return Ok(directory.clone());
    }
    let own = std::env::var_os("DOCKER_CONFIG").filter(|directory| !directory.is_empty()).map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".docker"));
    own.or_else(home).context("cannot find the client's configuration: set DOCKER_CONFIG or HOME")
}

/// Looks up a JSON field case-insensitively, as Docker clients do.
fn find_field_ignore_case<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    object.get(name).or_else(|| Some(object.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?.1))
}

fn find_field_ignore_case_mut<'a>(object: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    let key = object.as_object()?.keys().find(|key| key.eq_ignore_ascii_case(name))?.clone();
    object.get_mut(&key)
}

/// Extracts the credentials from an `auths` entry: an identity token, base64 `auth`, or a plain username and password.
fn parse_auth_entry(entry: &Value) -> Option<Value> {
    let text =
        |name: &str| find_field_ignore_case(entry, name)?.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    if let Some(token) = text("identitytoken") {
        return Some(json!({"identitytoken": token}));
    }
    let encoded = text("auth").and_then(|encoded| {
        let packed: String = encoded.chars().filter(|letter| !letter.is_ascii_whitespace()).collect();
        let decoded = String::from_utf8(STANDARD.decode(packed).ok()?).ok()?;
        let (username, password) = decoded.split_once(':')?;
        Some((username.to_owned(), password.trim_matches('\0').to_owned()))
    });
    let (username, password) = encoded.or_else(|| Some((text("username")?, text("password")?)))?;
    Some(json!({"username": username, "password": password}))
}

fn parse_helper_credentials(response: &Value) -> Option<Value> {
    match response["Username"].as_str()? {
        "" => None,
        // In the helper protocol, this username marks the secret as an identity token.
        "<token>" => Some(json!({"identitytoken": response["Secret"]})),
        name => Some(json!({"username": name, "password": response["Secret"]})),
    }
}

/// Runs a credential helper and returns its stdout.
///
/// # Errors
/// The helper cannot be started or fails, in which case its stdout is the message.
fn run_credential_helper(program: &str, verb: &str, input: &str) -> anyhow::Result<String> {
    let mut command = Command::new(program);
    let mut helper = command.arg(verb).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    if let Some(mut stdin) = helper.stdin.take() {
        // A broken pipe means that the helper did not read its input. It reports the error itself.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = helper.wait_with_output()?;
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() { Ok(said) } else { Err(anyhow!("{}", said.trim())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> DockerConfig {
        DockerConfig::parse(text.as_bytes()).unwrap()
    }

    fn check(text: &str, registry: &str, expect: Value) {
        let run = |program: &str, verb: &str, registry: &str| {
            Ok(json!({"Username": format!("{program} {verb}"), "Secret": registry}).to_string())
        };
        assert_eq!(config(text).credentials_using_helper(registry, &run).unwrap_or_default(), expect, "{text}");
    }

    #[test]
    fn a_registry_has_one_name_whatever_was_typed() {
        for typed in ["r.example:5000", "r.example:5000/", "http://r.example:5000", "https://r.example:5000/v2/"] {
            assert_eq!(normalize_registry_address(typed), "r.example:5000");
        }
        for typed in ["", "docker.io", "index.docker.io", "https://index.docker.io/v1/"] {
            assert_eq!(normalize_registry_address(typed), DOCKER_HUB);
        }
    }

    #[test]
    fn credentials_are_found_as_other_clients_write_them() {
        let login = json!({"username": "user", "password": "pass:word"});
        let auth = STANDARD.encode("user:pass:word");
        let broken = format!("{}\\n{}", &auth[..8], &auth[8..]);
        let padded = STANDARD.encode("user:pass:word\0\0");
        for text in [
            format!(r#"{{"auths": {{"r:5000": {{"auth": "{auth}"}}}}}}"#),
            format!(r#"{{"auths": {{"https://r:5000": {{"auth": "{auth}"}}}}}}"#),
            format!(r#"{{"auths": {{"http://r:5000/v1/": {{"auth": "{auth}"}}}}}}"#),
            format!(r#"{{"Auths": {{"r:5000": {{"Auth": "{auth}"}}}}}}"#),
            format!(r#"{{"auths": {{"r:5000": {{"auth": "{broken}"}}}}}}"#),
            format!(r#"{{"auths": {{"r:5000": {{"auth": "{padded}"}}}}}}"#),
            r#"{"auths": {"r:5000": {"username": "user", "password": "pass:word"}}}"#.to_owned(),
            format!("\u{feff}{{\"auths\": {{\"r:5000\": {{\"auth\": \"{auth}\"}}}}}}\r\n"),
        ] {
            check(&text, "r:5000", login.clone());
        }
        check(r#"{"auths": {"r:5000": {}}}"#, "r:5000", Value::Null);
        check("", "r:5000", Value::Null);
    }

    #[test]
    fn helpers_come_before_the_file() {
        let text = r#"{"auths": {"b": {"auth": "dTpw"}}, "credHelpers": {"https://b/": "own"}, "credsStore": "all"}"#;
        check(text, "b", json!({"username": "docker-credential-own get", "password": "b"}));
        check(text, "c", json!({"username": "docker-credential-all get", "password": "c"}));
        let token = json!({"Username": "<token>", "Secret": "s"});
        assert_eq!(parse_helper_credentials(&token), Some(json!({"identitytoken": "s"})));
    }

    #[test]
    fn a_password_goes_to_the_helper_and_not_into_the_file() {
        let mut config = config(r#"{"credsStore": "mine", "auths": {"https://r": {"auth": "b2xk"}}}"#);
        let run = |program: &str, verb: &str, input: &str| {
            assert_eq!((program, verb), ("docker-credential-mine", "store"));
            assert_eq!(input, r#"{"Secret":"secret","ServerURL":"r","Username":"user"}"#);
            Ok(String::new())
        };
        assert_eq!(config.store_login("r", "user", "secret", &run).unwrap(), CredentialsLocation::WithHelper);
        assert_eq!(config.content, json!({"credsStore": "mine", "auths": {"r": {}}}));
        let refuses = |_: &str, _: &str, _: &str| Err(anyhow!("locked"));
        assert!(config.store_login("s", "user", "secret", &refuses).is_err());
        assert_eq!(config.content["auths"], json!({"r": {}}));
    }

    #[test]
    fn what_is_no_object_is_refused() {
        for text in ["[]", r#"{"auths": {},}"#, "x"] {
            assert!(DockerConfig::parse(text.as_bytes()).is_err(), "{text}");
        }
    }

    #[test]
    fn a_container_gets_the_proxies_of_its_daemon_unless_it_names_its_own() {
        let proxies = json!({"default": {"httpProxy": "a", "noProxy": ""}, "ssh://one": {"noProxy": "b"}});
        let config = DockerConfig { content: json!({"proxies": proxies}) };
        let env_on = |host| {
            let mut env = Some(vec!["HTTP_PROXY=".to_owned()]);
            config.add_proxy_variables(host, &mut env);
            env.unwrap()
        };
        assert_eq!(env_on("ssh://two"), ["HTTP_PROXY=", "http_proxy=a"]);
        assert_eq!(env_on("ssh://one"), ["HTTP_PROXY=", "NO_PROXY=b", "no_proxy=b"]);
    }
}
