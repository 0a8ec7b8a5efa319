use super::*;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::{ClientConnection, ServerConnection};

const NAME: &str = "server.lan";

/// A certificate for [`NAME`] and its key, as PEM texts.
struct TestCertificate {
    certificate: String,
    key: String,
}

impl TestCertificate {
    fn own(&self) -> TlsIdentity {
        TlsIdentity::from_pem(self.certificate.as_bytes(), self.key.as_bytes(), "the test").unwrap()
    }
}

fn params(is_authority: bool) -> CertificateParams {
    let mut params = CertificateParams::new(vec![NAME.to_owned()]).unwrap();
    if is_authority {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    params
}

fn authority() -> CertifiedIssuer<'static, KeyPair> {
    CertifiedIssuer::self_signed(params(true), KeyPair::generate().unwrap()).unwrap()
}

fn signed_by(authority: &CertifiedIssuer<'static, KeyPair>) -> TestCertificate {
    let key = KeyPair::generate().unwrap();
    TestCertificate { certificate: params(false).signed_by(&key, authority).unwrap().pem(), key: key.serialize_pem() }
}

fn self_signed(change: impl FnOnce(&mut CertificateParams)) -> TestCertificate {
    let key = KeyPair::generate().unwrap();
    let mut params = params(true);
    change(&mut params);
    TestCertificate { certificate: params.self_signed(&key).unwrap().pem(), key: key.serialize_pem() }
}

/// Runs a TLS handshake in memory and returns its error, if any.
fn handshake(client: ClientConfig, server: ServerConfig) -> std::result::Result<(), String> {
    let mut client = ClientConnection::new(Arc::new(client), NAME.try_into().unwrap()).unwrap();
    let mut server = ServerConnection::new(Arc::new(server)).unwrap();
    while client.is_handshaking() || server.is_handshaking() {
        let mut line = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut line).unwrap();
        }
        let mut sent = line.as_slice();
        while !sent.is_empty() {
            server.read_tls(&mut sent).unwrap();
            server.process_new_packets().map_err(|e| format!("the server: {e}"))?;
        }
        let mut line = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut line).unwrap();
        }
        let mut sent = line.as_slice();
        while !sent.is_empty() {
            client.read_tls(&mut sent).unwrap();
            client.process_new_packets().map_err(|e| e.to_string())?;
        }
    }
    Ok(())
}

#[test]
fn a_server_is_known_by_its_own_certificate_or_by_who_signed_it() {
    let authority = authority();
    let signed = signed_by(&authority);
    let own = self_signed(|_| {});
    let plain = self_signed(|params| params.is_ca = IsCa::NoCa);
    let old = self_signed(|params| params.not_after = rcgen::date_time_ymd(2001, 1, 1));
    let other = self_signed(|params| {
        params.subject_alt_names = vec!["other.lan".try_into().map(rcgen::SanType::DnsName).unwrap()]
    });
    let check = |made: &TestCertificate, trusted: &str, expect: &str| {
        let trusted = || parse_certificates(trusted.as_bytes(), "the test").unwrap();
        for trust in [ServerTrustPolicy::These(trusted()), ServerTrustPolicy::SystemAnd(trusted())] {
            let outcome =
                handshake(build_client_config(trust, None).unwrap(), build_server_config(made.own(), None).unwrap());
            assert!(outcome.as_ref().err().map_or("", |why| why).contains(expect), "{expect}: {outcome:?}");
            assert_eq!(outcome.is_ok(), expect.is_empty(), "{outcome:?}");
        }
        handshake(
            build_client_config(ServerTrustPolicy::AnyServer, None).unwrap(),
            build_server_config(made.own(), None).unwrap(),
        )
        .unwrap();
    };
    check(&signed, &authority.pem(), "");
    check(&signed, &own.certificate, "invalid peer certificate");
    check(&own, &own.certificate, "");
    check(&own, &authority.pem(), "invalid peer certificate");
    check(&plain, &plain.certificate, "");
    check(&old, &old.certificate, "expired");
    check(&other, &other.certificate, "not valid for name");
}

#[test]
fn a_server_may_ask_who_its_clients_are() {
    let ours = authority();
    let others = authority();
    let asks = || {
        let trusted = parse_certificates(ours.pem().as_bytes(), "the test").unwrap();
        build_server_config(self_signed(|_| {}).own(), Some(trusted)).unwrap()
    };
    let shows = |own: Option<&TestCertificate>| {
        build_client_config(ServerTrustPolicy::AnyServer, own.map(TestCertificate::own)).unwrap()
    };
    handshake(shows(Some(&signed_by(&ours))), asks()).unwrap();
    let why = handshake(shows(None), asks()).unwrap_err();
    assert!(why.contains("peer sent no certificates"), "{why}");
    assert!(handshake(shows(Some(&signed_by(&others))), asks()).is_err());
}

#[test]
fn files_that_do_not_fit_are_named() {
    let directory = tempfile::tempdir().unwrap();
    let [certificate, key] = ["cert.pem", "key.pem"].map(|name| directory.path().join(name));
    let made = self_signed(|_| {});
    let other = self_signed(|_| {});
    let refused = |expect: &str| {
        let why = TlsIdentity::from_pem_files(&certificate, &key)
            .and_then(|own| build_server_config(own, None))
            .unwrap_err()
            .message;
        assert!(why.contains(expect), "{expect}: {why}");
    };
    refused("cert.pem cannot be used");
    std::fs::write(&certificate, "no PEM").unwrap();
    refused("there is none in PEM form in it");
    std::fs::write(&certificate, &made.certificate).unwrap();
    refused("the key");
    std::fs::write(&key, &other.key).unwrap();
    refused("do not belong together");
    std::fs::write(&key, &made.key).unwrap();
    assert!(TlsIdentity::from_pem_files(&certificate, &key).is_ok());
}
