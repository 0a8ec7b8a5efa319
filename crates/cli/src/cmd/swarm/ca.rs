//! `swarm ca`: shows the swarm's root certificate, or rotates it and shows the nodes' progress.

use crate::client::build_query_string;
use crate::flags::swarm::CaFlags;
use crate::{Client, CommandResult, parse, terminal};
use anyhow::{Context, anyhow};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use sha2::{Digest, Sha256};
use skep_api_types::RedactedString;
use skep_api_types::node::Node;
use skep_api_types::swarm::{ClusterInfo, ExternalCa, TlsInfo};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CERT_BYTES_MAX: u64 = 1024 * 1024;

pub(crate) async fn show_or_rotate_ca(client: &Client, flags: &CaFlags) -> CommandResult {
    let swarm = client.get_lossless::<ClusterInfo>("/swarm").await?;
    validate_ca_flags(flags)?;
    if !flags.rotate {
        return print_root_certificate(&swarm);
    }
    let mut spec = swarm.editable_spec();
    if let Some(expiry) = &flags.cert_expiry {
        spec.ca_config.node_cert_expiry = parse::parse_duration_ns(expiry)?;
    }
    let cert = read_optional_file(flags.ca_cert.as_deref())?;
    let key = read_optional_file(flags.ca_key.as_deref())?;
    if !flags.external_ca.is_empty() {
        let mut externals = parse_external_cas(&flags.external_ca)?;
        for external in &mut externals {
            external.ca_cert.clone_from(&cert);
        }
        spec.ca_config.external_cas = externals;
    }
    if cert.is_empty() && key.is_empty() {
        spec.ca_config.force_rotate += 1;
    }
    spec.ca_config.signing_ca_cert = cert;
    spec.ca_config.signing_ca_key = RedactedString(key);
    let version = swarm.meta.version.index.to_string();
    client.post(&format!("/swarm/update{}", build_query_string(&[("version", &version)])), spec).await?;
    if flags.detach {
        return Ok(());
    }
    wait_for_rotation(client, flags.quiet).await?;
    if flags.quiet {
        return Ok(());
    }
    print_root_certificate(&client.get_decoded("/swarm").await?)
}

fn validate_ca_flags(flags: &CaFlags) -> anyhow::Result<()> {
    let given = [
        ("ca-cert", flags.ca_cert.is_some()),
        ("ca-key", flags.ca_key.is_some()),
        ("cert-expiry", flags.cert_expiry.is_some()),
        ("external-ca", !flags.external_ca.is_empty()),
    ];
    if let Some((name, _)) = given.iter().find(|(_, given)| *given).filter(|_| !flags.rotate) {
        return Err(anyhow!("`--{name}` flag requires the `--rotate` flag to update the CA"));
    }
    if !flags.external_ca.is_empty() && flags.ca_cert.is_none() {
        return Err(anyhow!(
            "rotating to an external CA requires the `--ca-cert` flag to specify the external CA's cert - to add an external CA with the current root CA certificate, use the `update` command instead"
        ));
    }
    if flags.ca_cert.is_some() && flags.ca_key.is_none() && flags.external_ca.is_empty() {
        return Err(anyhow!(
            "the --ca-cert flag requires that a --ca-key flag and/or --external-ca flag be provided as well"
        ));
    }
    if flags.ca_key.is_some() && flags.ca_cert.is_none() {
        return Err(anyhow!("the --ca-key flag requires the --ca-cert flag"));
    }
    Ok(())
}

/// Parses `--external-ca` values of the form `protocol=cfssl,url=https://host/sign[,cacert=FILE][,key=value]`.
pub(crate) fn parse_external_cas(texts: &[String]) -> anyhow::Result<Vec<ExternalCa>> {
    texts.iter().map(|text| parse_external_ca(text)).collect()
}

fn parse_external_ca(text: &str) -> anyhow::Result<ExternalCa> {
    let mut protocol = String::new();
    let mut url = String::new();
    let mut cert = String::new();
    let mut options = BTreeMap::new();
    for field in text.split(',') {
        let (key, value) =
            field.split_once('=').ok_or_else(|| anyhow!("invalid field '{field}' must be a key=value pair"))?;
        match key.trim().to_ascii_lowercase().as_str() {
            "protocol" => protocol = value.to_ascii_lowercase(),
            "url" => value.clone_into(&mut url),
            "cacert" => {
                cert = read_optional_file(Some(Path::new(value))).context("unable to read CA cert for external CA")?
            }
            _ => {
                options.insert(key.trim().to_owned(), value.into());
            }
        }
    }
    match protocol.as_str() {
        "" => return Err(anyhow!("the external-ca option needs a protocol= parameter")),
        "cfssl" => {}
        other => return Err(anyhow!("unrecognized external CA protocol {other}")),
    }
    if url.is_empty() {
        return Err(anyhow!("the external-ca option needs a url= parameter"));
    }
    Ok(ExternalCa { protocol, url, options, ca_cert: cert })
}

fn read_optional_file(path: Option<&Path>) -> anyhow::Result<String> {
    let Some(path) = path else { return Ok(String::new()) };
    let size = std::fs::metadata(path).with_context(|| path.display().to_string())?.len();
    if size > CERT_BYTES_MAX {
        return Err(anyhow!("{}: too large for a PEM file", path.display()));
    }
    std::fs::read_to_string(path).with_context(|| path.display().to_string())
}

fn print_root_certificate(swarm: &ClusterInfo) -> CommandResult {
    let root = &swarm.tls_info.trust_root;
    if root.is_empty() {
        return Err(anyhow!("No CA information available").into());
    }
    println!("{}", root.trim());
    Ok(())
}

/// The progress of a root CA rotation across the nodes.
#[derive(Debug, PartialEq, Eq)]
struct CaRotationProgress {
    digest: String,
    certs: u64,
    roots: u64,
    total: u64,
    done: bool,
}

/// Waits until every node has a certificate from the new root CA and trusts only that root.
async fn wait_for_rotation(client: &Client, quiet: bool) -> CommandResult {
    let mut display = (!quiet).then(CaRotationDisplay::new);
    loop {
        let swarm: ClusterInfo = client.get_decoded("/swarm").await?;
        let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
        let progress = compute_rotation_progress(&swarm, &nodes);
        if let Some(display) = &mut display {
            display.show(&progress);
        }
        if progress.done {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn compute_rotation_progress(swarm: &ClusterInfo, nodes: &[Node]) -> CaRotationProgress {
    let desired = &swarm.tls_info;
    let count = |matches: &dyn Fn(&TlsInfo) -> bool| {
        nodes.iter().filter(|node| matches(&node.description.tls_info)).count() as u64
    };
    let total = nodes.len() as u64;
    let certs = count(&|info| {
        info.cert_issuer_public_key == desired.cert_issuer_public_key
            && info.cert_issuer_subject == desired.cert_issuer_subject
    });
    let trusting = count(&|info| info.trust_root == desired.trust_root);
    let in_progress = swarm.root_rotation_in_progress || certs < total;
    // No trust root counts as rotated while certificates are still being reissued.
    let roots = if in_progress { 0 } else { trusting };
    let digest = format!("sha256:{}", hex::encode(Sha256::digest(desired.trust_root.as_bytes())));
    CaRotationProgress { digest, certs, roots, total, done: !in_progress && trusting == total }
}

/// Shows rotation progress: two bars on a terminal, otherwise a message for each change.
struct CaRotationDisplay {
    bars: Option<[ProgressBar; 3]>,
    last_printed: String,
}

impl CaRotationDisplay {
    fn new() -> Self {
        let bars = terminal::output_is_terminal().then(|| {
            let all = MultiProgress::new();
            let styled = |template: &str| {
                let bar = all.add(ProgressBar::new(1));
                let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
                bar.set_style(style.progress_chars("=> "));
                bar
            };
            let line = "{prefix} [{bar:50}] {pos}/{len} nodes";
            let bars = [styled("desired root digest: {msg}"), styled(line), styled(line)];
            bars[1].set_prefix("  rotated TLS certificates:  ");
            bars[2].set_prefix("  rotated CA certificates:   ");
            bars
        });
        Self { bars, last_printed: String::new() }
    }

    fn show(&mut self, progress: &CaRotationProgress) {
        let Some([digest, certs, roots]) = &self.bars else {
            let line = format!(
                "desired root digest: {}\n  rotated TLS certificates:  {}/{} nodes\n  rotated CA certificates:   {}/{} nodes",
                progress.digest, progress.certs, progress.total, progress.roots, progress.total
            );
            if line != self.last_printed {
                println!("{line}");
                self.last_printed = line;
            }
            return;
        };
        digest.set_message(progress.digest.clone());
        for (bar, position) in [(certs, progress.certs), (roots, progress.roots)] {
            bar.set_length(progress.total);
            bar.set_position(position);
        }
    }
}

impl Drop for CaRotationDisplay {
    fn drop(&mut self) {
        self.bars.iter().flatten().for_each(ProgressBar::abandon);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::{Value, json};

    #[test]
    fn a_rotation_is_done_when_all_nodes_have_moved_and_trust_the_new_root_alone() {
        let swarm = |in_progress: bool| {
            json!({
                "RootRotationInProgress": in_progress,
                "TLSInfo": {"TrustRoot": "new", "CertIssuerSubject": "s", "CertIssuerPublicKey": "k"}
            })
        };
        let node = |root: &str, key: &str| {
            let info = json!({"TrustRoot": root, "CertIssuerSubject": "s", "CertIssuerPublicKey": key});
            json!({"Description": {"TLSInfo": info}})
        };
        let check = |swarm: &Value, nodes: &[Value], expect: (u64, u64, bool)| {
            let progress = compute_rotation_progress(
                &decode_test_json(swarm.clone()),
                &decode_test_json::<Vec<Node>>(json!(nodes)),
            );
            assert_eq!((progress.certs, progress.roots, progress.done), expect, "{nodes:?}");
        };
        check(&swarm(true), &[node("new", "old"), node("new", "k")], (1, 0, false));
        check(&swarm(true), &[node("new", "k"), node("new", "k")], (2, 0, false));
        check(&swarm(false), &[node("both", "k"), node("new", "k")], (2, 1, false));
        check(&swarm(false), &[node("new", "k"), node("new", "k")], (2, 2, true));
    }

    #[test]
    fn flags_that_do_not_fit_are_refused() {
        use crate::flags::SkepCli;
        let check = |line: &str, expect: &str| {
            let words = format!("skep swarm ca {line}");
            let parsed = SkepCli::parse_command_line(words.split_whitespace()).unwrap();
            let crate::flags::TopLevelCommand::Swarm(crate::flags::swarm::SwarmCommand::Ca(flags)) = parsed.verb else {
                panic!("{line}");
            };
            let got = super::validate_ca_flags(&flags).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(got.starts_with(expect) && got.is_empty() == expect.is_empty(), "{line}: {got}");
        };
        check("", "");
        check("--rotate", "");
        check("--cert-expiry 5h", "`--cert-expiry` flag requires the `--rotate` flag");
        check("--rotate --ca-cert x", "the --ca-cert flag requires that a --ca-key flag");
        check("--rotate --ca-key x", "the --ca-key flag requires");
        check("--rotate --external-ca protocol=cfssl,url=https://x", "rotating to an external CA requires");
        check("--rotate --ca-cert x --external-ca protocol=cfssl,url=https://x", "");
    }

    #[test]
    fn external_cas_are_read_like_dockers() {
        let read = parse_external_ca("protocol=CFSSL,url=https://ca/sign,profile=node").unwrap();
        let wanted =
            json!({"Protocol": "cfssl", "URL": "https://ca/sign", "Options": {"profile": "node"}, "CACert": ""});
        assert_eq!(json!(read), wanted);
        let check = |text: &str, expect: &str| {
            let error = parse_external_ca(text).unwrap_err().to_string();
            assert!(error.contains(expect), "{text}: {error}");
        };
        check("url=https://x", "needs a protocol= parameter");
        check("protocol=cfssl", "needs a url= parameter");
        check("protocol=acme,url=https://x", "unrecognized external CA protocol acme");
        check("protocol=cfssl,url", "must be a key=value pair");
        check("protocol=cfssl,url=https://x,cacert=/nowhere", "unable to read CA cert");
    }
}
