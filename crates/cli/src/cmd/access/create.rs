//! `access create`. The private key and the password are made on this machine.

use crate::client::access_key::{AccessKey, VARIABLE};
use crate::flags::access::AccessCreateFlags;
use crate::{Client, CommandResult};
use anyhow::{Context, Result, bail, ensure};
use rcgen::{CertificateParams, KeyPair};
use serde_json::json;
use skep_api_types::RedactedString;
use skep_api_types::access::{CreatedIdentity, IDENTITIES_PATH, IdentityRequest};
use skep_model::access::ACCESS_PORT;
use skep_os::AtomicFile;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

/// How long the first connection with a new key may take. A manager opens its port within a second.
const FIRST_CONNECTION_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) async fn create_identity(client: &Client, flags: &AccessCreateFlags) -> CommandResult {
    let ssh_key = flags.ssh_key.as_deref().map(read_public_key).transpose()?;
    let prints_key = flags.cert_dir.is_none() && ssh_key.is_none() && !flags.console;
    let key = (prints_key || flags.cert_dir.is_some()).then(KeyPair::generate).transpose().context("a new key")?;
    let addresses = flags.address.iter().map(|text| parse_address(text)).collect::<Result<Vec<_>>>()?;
    let request = IdentityRequest {
        name: flags.name.clone(),
        role: flags.role.clone(),
        stacks: flags.stack.clone(),
        forks: flags.fork.clone(),
        hosts: flags.host.clone(),
        ports: flags.port.clone(),
        lifetime_seconds: flags.expires.as_deref().map(parse_lifetime).transpose()?.unwrap_or(0),
        certificate_request: key.as_ref().map(signing_request).transpose()?.unwrap_or_default(),
        password: RedactedString(if flags.console { hex::encode(rand::random::<[u8; 16]>()) } else { String::new() }),
        addresses: addresses.iter().filter_map(|it| Some(it.parse::<SocketAddr>().ok()?.ip().to_string())).collect(),
    };
    flags.cert_dir.as_deref().map(prepare_directory).transpose()?;
    let created: CreatedIdentity = client.post_decoded(IDENTITIES_PATH, json!(request)).await?;
    created.warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
    if let Some(ssh_key) = ssh_key {
        eprintln!("On each manager, add this line to ~/.ssh/authorized_keys of root:");
        println!("restrict,command=\"skep --context default --as {} system dial-stdio\" {ssh_key}", created.actor);
    }
    if flags.console {
        eprintln!("The password of {} for the console, which is shown only once:", flags.name);
        println!("{}", request.password.0);
    }
    let Some(key) = key else { return Ok(()) };
    let managers = created.managers.iter().map(|address| parse_address(address)).collect::<Result<Vec<_>>>()?;
    let managers = if addresses.is_empty() { managers } else { addresses };
    let key = AccessKey {
        managers: managers.iter().map(|address| format!("tcp://{address}")).collect(),
        authority_pem: created.authority,
        certificate_pem: created.certificate,
        key_pem: key.serialize_pem(),
    };
    match &flags.cert_dir {
        Some(directory) => write_for_docker(&key, directory)?,
        None => {
            eprintln!("The key of {}, which is shown only once. Put it into the variable {VARIABLE}:", flags.name);
            println!("{}", key.encode()?);
        }
    }
    Ok(warn_unless_reachable(&key).await?)
}

fn signing_request(key: &KeyPair) -> Result<String> {
    Ok(CertificateParams::default().serialize_request(key)?.pem()?)
}

fn parse_lifetime(text: &str) -> Result<u64> {
    let seconds = skep_units::duration::parse_ns_with_days(text).map(|ns| ns.unsigned_abs() / 1_000_000_000);
    seconds
        .filter(|seconds| *seconds > 0)
        .with_context(|| format!("--expires: {text:?} is not a time such as 12h or 90d"))
}

/// Returns `HOST:PORT` for a name or address with an optional port.
fn parse_address(text: &str) -> Result<String> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Ok(SocketAddr::new(address, ACCESS_PORT).to_string());
    }
    let url = url::Url::parse(&format!("tcp://{}", text.trim_start_matches("tcp://"))).ok();
    let url = url.filter(|url| url.path().is_empty() && url.username().is_empty());
    let address = url.and_then(|url| Some(format!("{}:{}", url.host_str()?, url.port().unwrap_or(ACCESS_PORT))));
    address.with_context(|| format!("--address: {text:?} is not HOST or HOST:PORT"))
}

/// Returns the type and the content of an SSH public key. Options and further lines would lift the restriction.
fn read_public_key(path: &Path) -> Result<String> {
    let text = std::fs::read_to_string(path).with_context(|| format!("--ssh-key {}", path.display()))?;
    let is_type = |word: &str| ["ssh-", "ecdsa-", "sk-"].iter().any(|prefix| word.starts_with(prefix));
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        [kind, key, ..] if is_type(kind) && key.starts_with("AAAA") && text.trim().lines().count() == 1 => {
            Ok(format!("{kind} {key}"))
        }
        _ => bail!("--ssh-key {}: it is not one public key; give a file such as ~/.ssh/id_ed25519.pub", path.display()),
    }
}

fn prepare_directory(directory: &Path) -> Result<()> {
    let shown = directory.display();
    let is_taken = ["ca.pem", "cert.pem", "key.pem"].iter().any(|name| directory.join(name).exists());
    ensure!(!is_taken, "--cert-dir {shown} has a certificate already: give another directory");
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .with_context(|| format!("--cert-dir {shown}"))
}

fn write_for_docker(key: &AccessKey, directory: &Path) -> Result<()> {
    for (name, pem) in [("ca.pem", &key.authority_pem), ("cert.pem", &key.certificate_pem), ("key.pem", &key.key_pem)] {
        let path = directory.join(name);
        let written = AtomicFile::new(&path).mode(0o600).write(pem.as_bytes());
        written
            .with_context(|| format!("cannot write {}: remove the identity, and create it again", path.display()))?;
    }
    let directory = std::path::absolute(directory)?.display().to_string();
    let host = key.managers.first().map_or("", String::as_str);
    println!("export DOCKER_HOST={host} DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH={}", shlex::try_quote(&directory)?);
    Ok(())
}

/// The identity exists either way, and its user may be on another network than this machine.
async fn warn_unless_reachable(key: &AccessKey) -> Result<()> {
    let Some(host) = key.managers.first() else { return Ok(()) };
    let client = key.client(host)?;
    let connected = async {
        while client.get("/version").await.is_err() {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    };
    if tokio::time::timeout(FIRST_CONNECTION_TIMEOUT, connected).await.is_err() {
        eprintln!(
            "WARNING: this machine cannot use the key at {host}. Open that port, or create the identity with \
             --address for an address that its user can reach"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_gets_the_default_port() {
        for (text, address) in
            [("one.test", "one.test:2378"), ("::1", "[::1]:2378"), ("tcp://10.0.0.1:9", "10.0.0.1:9")]
        {
            assert_eq!(parse_address(text).unwrap(), address);
        }
        assert!(parse_address("ssh://root@one").is_err() && parse_address("root@one").is_err());
    }

    #[test]
    fn only_one_plain_public_key_is_accepted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            std::fs::write(&file, text).unwrap();
            read_public_key(file.path()).ok()
        };
        assert_eq!(read("ssh-ed25519 AAAAC3 dev@laptop\r\n").as_deref(), Some("ssh-ed25519 AAAAC3"));
        for text in ["ssh-rsa AAAAB\nssh-rsa AAAAC", "pty ssh-rsa AAAAB", "-----BEGIN OPENSSH PRIVATE KEY-----", ""] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
