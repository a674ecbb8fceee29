//! Mutual TLS tests: peers with valid certificates can connect, and no other peer reaches the
//! service.
//!
//! A certificate names its holder in a URI of the form `holdfast://CLUSTER/ROLE/NAME`. These tests
//! run cluster 7. `Tls::presenting` replaces the certificate that a peer presents and keeps the CAs
//! that it trusts. It skips the checks at loading, so that the peer can present an invalid one.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, SanType, date_time_ymd,
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::env::tcp;
use crate::proto::is_permitted;
use crate::security::tls::socket::{self, ListenerKind, Socket};
use crate::security::tls::{ClientTlsFiles, Tls, TlsFiles};

/// A certificate authority that signs any request.
struct TestCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl TestCa {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
            .distinguished_name
            .push(DnType::CommonName, "a test's authority");
        let key = KeyPair::generate().expect("generate a key");
        let issuer = CertifiedIssuer::self_signed(params, key).expect("self-sign the CA");
        Self { issuer }
    }

    /// Writes `ca.pem`, `cert.pem` and `key.pem` to a directory.
    fn issue_to(
        &self,
        dir: &Path,
        uri: &str,
        customize: impl FnOnce(&mut CertificateParams),
    ) -> TlsFiles {
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(uri.try_into().expect("valid URI"))];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        customize(&mut params);
        let key = KeyPair::generate().expect("generate a key");
        let certificate = params
            .signed_by(&key, &self.issuer)
            .expect("sign the certificate");
        let [ca_file, cert, key_file] =
            ["ca.pem", "cert.pem", "key.pem"].map(|name| dir.join(name));
        std::fs::write(&ca_file, self.issuer.pem()).expect("write the file");
        std::fs::write(&cert, certificate.pem()).expect("write the file");
        std::fs::write(&key_file, key.serialize_pem()).expect("write the file");
        TlsFiles {
            ca: ca_file,
            cert,
            key: key_file,
        }
    }

    /// Returns a PEM revocation list with one serial number.
    fn crl(&self, serial: u64) -> String {
        let params = rcgen::CertificateRevocationListParams {
            this_update: date_time_ymd(2001, 1, 1),
            next_update: date_time_ymd(2002, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![rcgen::RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: date_time_ymd(2001, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).unwrap().pem().unwrap()
    }

    fn tls(&self, uri: &str) -> Tls {
        let dir = TempDir::new().expect("create a temporary directory");
        Tls::load(self.issue_to(dir.path(), uri, |_| ())).expect("load the certificates")
    }

    /// Like `tls`, but presents a modified certificate, which may be invalid.
    fn tls_with(&self, uri: &str, customize: impl FnOnce(&mut CertificateParams)) -> Tls {
        let dir = TempDir::new().expect("create a temporary directory");
        self.tls(uri)
            .presenting(&self.issue_to(dir.path(), uri, customize))
    }
}

/// Captures log output.
#[derive(Clone, Default)]
struct LogCapture(Arc<Mutex<Vec<u8>>>);

impl LogCapture {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.lock()).into_owned()
    }
}

impl std::io::Write for LogCapture {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Starts store `s1`. Adding `0x0100` gives the test methods the access rules of the KV methods,
/// which routers may call and admins may not.
async fn server(tls: Tls) -> TestServer {
    TestServer::start_with(|config| {
        config.identity = PeerInfo::new(Role::Store, 1, "s1");
        config.tls = Some(tls);
        config.is_method_allowed =
            |caller, method| is_permitted(Role::Store, caller, method | 0x0100);
    })
    .await
}

fn caller(role: Role, name: &str, tls: Option<Tls>) -> Client {
    let config = ClientConfig {
        tls,
        ..ClientConfig::default()
    };
    Client::new(
        config,
        ClusterIdCell::known(CLUSTER),
        PeerInfo::new(role, 1, name),
    )
}

async fn echo(client: &Client, addr: &str) -> Result<Bytes, Error> {
    client
        .call(addr, Lane::Fast, ECHO, number(1), far_deadline())
        .await
}

#[tokio::test]
async fn peers_with_valid_certificates_connect() {
    let ca = TestCa::new();
    let server = server(ca.tls("holdfast://7/store/s1")).await;
    let router = ca.tls("holdfast://7/router/r1");
    let client = caller(Role::Router, "r1", Some(router));
    assert_eq!(echo(&client, &server.addr).await, Ok(number(1)));
    let large = Bytes::from(vec![7; 3 << 20]);
    let response = client.call(
        &server.addr,
        Lane::Bulk,
        ECHO,
        large.clone(),
        far_deadline(),
    );
    assert_eq!(response.await, Ok(large));
    server.stop().await;
}

#[tokio::test]
async fn relayed_caller_has_its_own_identity_and_rights() {
    use super::relays::{CLOSED_PORT, call_until_delivered, relay_and_store};
    use crate::proto::method::RAFT_VOTE;

    let ca = TestCa::new();
    let tls = ca.tls("holdfast://7/store/s1");
    let registrant = caller(Role::Store, "s1", Some(tls.clone()));
    let (relay, store) = relay_and_store(CLOSED_PORT, registrant, |config| {
        config.identity = PeerInfo::new(Role::Store, 1, "s1");
        config.tls = Some(tls.clone());
        config.is_method_allowed =
            |caller, method| method == ECHO || is_permitted(Role::Store, caller, method);
    })
    .await;
    let client = caller(Role::Router, "r1", Some(ca.tls("holdfast://7/router/r1")));
    client.set_stores([(&*relay.addr, None), (CLOSED_PORT, Some("s1"))]);

    let peer = client.peer(CLOSED_PORT, Lane::Fast);
    call_until_delivered(&peer, ECHO, number(1)).await;
    assert_eq!(store.service.requests.lock()[0].peer.name, "r1");

    // The relay is a store and may call this method, but the router must not gain that right.
    let vote = peer.call(RAFT_VOTE, number(2), far_deadline()).await;
    assert!(matches!(vote, Err(Error::Remote { code, .. }) if code == ErrorCode::Forbidden));
}

#[tokio::test]
async fn invalid_client_certificates_are_rejected() {
    let log = LogCapture::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(move || writer.clone());
    // With a single dispatcher, tracing caches each call site's interest from whichever thread
    // reaches it first. A second dispatcher prevents that.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    // Applies to this thread, which runs the whole test.
    let _guard = tracing::subscriber::set_default(subscriber.finish());
    let ca = TestCa::new();
    let other_ca = TestCa::new();
    let server = server(ca.tls("holdfast://7/store/s1")).await;
    let router_with = |tls: Tls| caller(Role::Router, "r1", Some(tls));
    let router_uri = "holdfast://7/router/r1";
    // This client trusts the right CA but has a certificate signed by another.
    let dir = TempDir::new().expect("create a temporary directory");
    let forged = other_ca.issue_to(dir.path(), router_uri, |_| ());
    let expired = ca.tls_with(router_uri, |params| {
        params.not_before = date_time_ymd(2001, 1, 1);
        params.not_after = date_time_ymd(2002, 1, 1);
    });
    let other_cluster = ca.tls_with(router_uri, |params| {
        params.subject_alt_names = vec![SanType::URI("holdfast://8/router/r1".try_into().unwrap())];
    });
    let server_only = ca.tls_with(router_uri, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    // Each case has a name, a part of the reason that the server must log, and a client.
    let cases = [
        (
            "plaintext without a certificate",
            "corrupt message",
            caller(Role::Router, "r1", None),
        ),
        (
            "wrong CA",
            "invalid peer certificate",
            router_with(ca.tls(router_uri).presenting(&forged)),
        ),
        ("expired", "expired on", router_with(expired)),
        (
            "not for clients",
            "extended key usage",
            router_with(server_only),
        ),
        (
            "wrong name",
            "r2",
            router_with(ca.tls("holdfast://7/router/r2")),
        ),
        (
            "wrong role",
            "placement",
            router_with(ca.tls("holdfast://7/placement/r1")),
        ),
        ("wrong cluster", "cluster", router_with(other_cluster)),
        (
            "HTTP client certificate",
            "client",
            router_with(ca.tls("holdfast://7/client/r1")),
        ),
    ];
    for (case, reason, client) in cases {
        log.0.lock().clear();
        let response = echo(&client, &server.addr).await;
        let error = response.expect_err(case);
        // In TLS 1.3 the client finishes its handshake before it learns of the rejection. No
        // request reached the service.
        assert!(
            error.certainly_not_delivered(),
            "{case}: {error} must not be an unknown outcome"
        );
        // The server may log the rejection after the caller sees it.
        let logged = async {
            loop {
                let text = log.text();
                let matches_reason =
                    |line: &str| line.contains("connection rejected") && line.contains(reason);
                if text.lines().any(matches_reason) {
                    return;
                }
                clock::sleep(Duration::from_millis(5)).await;
            }
        };
        let logged = clock::timeout(Duration::from_secs(10), logged).await;
        let text = log.text();
        assert!(logged.is_ok(), "{case}: {reason:?} is not in {text}");
    }
    assert_eq!(server.calls(), Vec::<Bytes>::new());
    server.stop().await;
}

#[tokio::test]
async fn invalid_server_certificates_are_rejected() {
    let ca = TestCa::new();
    let other_ca = TestCa::new();
    let router_tls = || Some(ca.tls("holdfast://7/router/r1"));
    let cases = [
        ("wrong CA", other_ca.tls("holdfast://7/store/s1")),
        ("wrong cluster", ca.tls("holdfast://8/store/s1")),
        ("wrong name", ca.tls("holdfast://7/store/s2")),
        ("wrong role", ca.tls("holdfast://7/placement/s1")),
        ("HTTP client certificate", ca.tls("holdfast://7/client/s1")),
    ];
    for (case, tls) in cases {
        let server = server(tls).await;
        let error = echo(&caller(Role::Router, "r1", router_tls()), &server.addr).await;
        assert!(error.expect_err(case).certainly_not_delivered(), "{case}");
        assert_eq!(server.calls(), Vec::<Bytes>::new(), "{case}");
        server.stop().await;
    }
    let plain = TestServer::start().await;
    assert!(
        echo(&caller(Role::Router, "r1", router_tls()), &plain.addr)
            .await
            .is_err()
    );
    plain.stop().await;
}

#[tokio::test]
async fn role_may_call_only_its_allowed_methods() {
    let ca = TestCa::new();
    let server = server(ca.tls("holdfast://7/store/s1")).await;
    let admin = caller(Role::Admin, "ops", Some(ca.tls("holdfast://7/admin/ops")));
    let rejected = echo(&admin, &server.addr).await;
    assert!(
        matches!(
            rejected,
            Err(Error::Remote {
                code: ErrorCode::Forbidden,
                ..
            })
        ),
        "{rejected:?}"
    );
    assert_eq!(server.calls(), Vec::<Bytes>::new());
    server.stop().await;
}

/// Rotates the certificates and the CA under load, without any failed request.
#[tokio::test]
async fn certificates_rotate_under_load() {
    let (old, new) = (TestCa::new(), TestCa::new());
    let dirs =
        [TempDir::new(), TempDir::new()].map(|dir| dir.expect("create a temporary directory"));
    let uris = ["holdfast://7/store/s1", "holdfast://7/router/r1"];
    let [server_tls, client_tls] = [0, 1].map(|i| {
        Tls::load(old.issue_to(dirs[i].path(), uris[i], |_| ())).expect("load the certificates")
    });
    let server = server(server_tls.clone()).await;
    let done = Arc::new(AtomicBool::new(false));
    let calls = {
        let addr = server.addr.clone();
        let tls = client_tls.clone();
        let done = done.clone();
        tokio::spawn(async move {
            let mut calls = 0;
            while !done.load(Ordering::Relaxed) {
                // Use a new client each time, so that every call opens a connection.
                let client = caller(Role::Router, "r1", Some(tls.clone()));
                assert_eq!(echo(&client, &addr).await, Ok(number(1)));
                calls += 1;
            }
            calls
        })
    };
    let both = old.issuer.pem() + &new.issuer.pem();
    // The pointer changes when a process has reloaded its files.
    let material_ptr = |tls: &Tls| Arc::as_ptr(&tls.current());
    // Trust both CAs, then replace the certificates, then stop trusting the old CA.
    for step in 0..3 {
        for (dir, (uri, tls)) in dirs.iter().zip(uris.iter().zip([&server_tls, &client_tls])) {
            let before = material_ptr(tls);
            let ca_file = dir.path().join("ca.pem");
            match step {
                0 => std::fs::write(&ca_file, &both).expect("write the file"),
                1 => {
                    new.issue_to(dir.path(), uri, |_| ());
                    std::fs::write(&ca_file, &both).expect("write the file");
                }
                _ => std::fs::write(&ca_file, new.issuer.pem()).expect("write the file"),
            }
            while material_ptr(tls) == before {
                clock::sleep(Duration::from_millis(20)).await;
            }
        }
    }
    done.store(true, Ordering::Relaxed);
    assert!(calls.await.expect("no call failed") > 0);
    let outdated = caller(Role::Router, "r1", Some(old.tls("holdfast://7/router/r1")));
    assert!(
        echo(&outdated, &server.addr).await.is_err(),
        "the old CA must no longer be trusted"
    );
    server.stop().await;
}

#[test]
fn invalid_certificate_files_fail_to_load() {
    let ca = TestCa::new();
    let dir = TempDir::new().expect("create a temporary directory");
    let files = ca.issue_to(dir.path(), "holdfast://7/store/s1", |_| ());
    let other = TempDir::new().expect("create a temporary directory");
    let mut mixed = ca.issue_to(other.path(), "holdfast://7/store/s1", |_| ());
    mixed.cert = files.cert.clone();
    assert!(
        Tls::load(mixed).is_err(),
        "the key does not match the certificate"
    );
    for (case, broken) in [
        (
            "no CA",
            TlsFiles {
                ca: files.key.clone(),
                ..files.clone()
            },
        ),
        (
            "no certificate",
            TlsFiles {
                cert: files.key.clone(),
                ..files.clone()
            },
        ),
        (
            "no key",
            TlsFiles {
                key: files.cert.clone(),
                ..files.clone()
            },
        ),
        (
            "no file",
            TlsFiles {
                key: dir.path().join("none"),
                ..files.clone()
            },
        ),
    ] {
        let error = Tls::load(broken).expect_err(case).to_string();
        assert!(!error.contains("PRIVATE KEY-"), "{error}");
    }
    let no_identity = ca.issue_to(dir.path(), "https://example.com", |_| ());
    assert!(
        Tls::load(no_identity).is_err(),
        "the certificate has no Holdfast identity"
    );
}

/// There are many routers, and their keys are more widely distributed than those of stores.
#[tokio::test]
async fn router_cannot_impersonate_a_store() {
    let ca = TestCa::new();
    let server = ca.tls("holdfast://7/router/r1");
    let store_tls = ca.tls("holdfast://7/store/s1");
    let server = TestServer::start_with(|config| {
        config.identity = PeerInfo::new(Role::Router, 1, "r1");
        config.tls = Some(server);
    })
    .await;
    let error = echo(&caller(Role::Store, "s1", Some(store_tls)), &server.addr).await;
    assert!(
        matches!(&error, Err(Error::Unreachable { reason, .. }) if reason.contains("Router")),
        "{error:?}"
    );
    server.stop().await;
}

/// Connects two processes and returns both ends, unless one rejects the other. `local` accepts the
/// connection if it has a `listener_kind`, and otherwise dials.
async fn connect_pair(
    local: &Tls,
    peer: &Tls,
    listener_kind: Option<ListenerKind>,
) -> Option<(Socket, Socket)> {
    let listener = tcp::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dialed = tcp::TcpStream::connect(listener.local_addr().unwrap())
        .await
        .unwrap();
    let (accepted, _) = listener.accept().await.unwrap();
    let (local, peer) = match listener_kind {
        Some(kind) => tokio::join!(
            socket::accept(accepted, Some(local), kind),
            socket::connect(dialed, Some(peer))
        ),
        None => tokio::join!(
            socket::connect(dialed, Some(local)),
            socket::accept(accepted, Some(peer), ListenerKind::Rpc)
        ),
    };
    Some((local.ok()?.0, peer.ok()?.0))
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum TrustLoss {
    Expiry,
    CaRemoval,
    Revocation,
}

/// Connects `local` to two peers: one with a certificate from the `old` CA, and one (`kept`) from
/// the `new` CA. After `loss`, only the first connection must fail, and that peer cannot reconnect.
async fn check_trust_loss(loss: TrustLoss, kind: Option<ListenerKind>) {
    let (old, new, dir) = (TestCa::new(), TestCa::new(), TempDir::new().unwrap());
    let both = old.issuer.pem() + &new.issuer.pem();
    let load = |files: TlsFiles| {
        std::fs::write(&files.ca, &both).unwrap();
        Tls::load(files).unwrap()
    };
    let files = new.issue_to(dir.path(), "holdfast://7/store/s1", |_| ());
    let local = load(files.clone());
    let uri = "holdfast://7/store/s2";
    let (mut kept, mut kept_peer) = connect_pair(&local, &new.tls(uri), kind).await.unwrap();
    let peer_dir = TempDir::new().unwrap();
    // On a slow machine, the certificate can expire before the handshake.
    let (peer, (socket, _peer_socket)) = loop {
        let peer = new
            .tls(uri)
            .presenting(&old.issue_to(peer_dir.path(), uri, |params| {
                params.serial_number = Some(200.into());
                if loss == TrustLoss::Expiry {
                    let soon = Duration::from_secs(clock::wall_ms() / 1_000 + 1);
                    params.not_after = date_time_ymd(1970, 1, 1) + soon;
                }
            }));
        if let Some(pair) = connect_pair(&local, &peer, kind).await {
            break (peer, pair);
        }
    };
    // The peer neither writes nor reads, so both tasks block.
    let (mut reader, mut writer) = socket::split(socket);
    let reading = tokio::spawn(async move { reader.read_u8().await.unwrap_err() });
    let writing = tokio::spawn(async move { while writer.write_all(&[0; 4_096]).await.is_ok() {} });
    match loss {
        TrustLoss::Expiry => {}
        TrustLoss::CaRemoval => std::fs::write(&files.ca, new.issuer.pem()).unwrap(),
        TrustLoss::Revocation => std::fs::write(files.crl(), new.crl(1) + &old.crl(200)).unwrap(),
    }
    let error = reading.await.unwrap().to_string();
    assert!(error.contains("certificate"), "{loss:?} {kind:?}: {error}");
    writing.await.unwrap();
    let reconnected = connect_pair(&local, &peer, kind).await;
    assert!(reconnected.is_none(), "{loss:?} {kind:?}");
    kept_peer.write_u8(7).await.unwrap();
    assert_eq!(
        kept.read_u8().await.unwrap(),
        7,
        "other peers stay connected"
    );
}

#[tokio::test]
async fn open_connection_fails_once_its_peer_is_no_longer_trusted() {
    let kinds = [
        Some(ListenerKind::Public),
        Some(ListenerKind::Http),
        Some(ListenerKind::Rpc),
        None,
    ];
    let cases = [
        TrustLoss::Expiry,
        TrustLoss::CaRemoval,
        TrustLoss::Revocation,
    ]
    .into_iter()
    .flat_map(|loss| kinds.map(|kind| check_trust_loss(loss, kind)));
    clock::timeout(Duration::from_secs(60), futures::future::join_all(cases))
        .await
        .expect("every connection is closed");
}

/// The old CA starts as both a cluster CA and a client CA, and is then removed from the cluster
/// CAs. The admin's certificate is still trusted, but only as that of a client. Its open connection
/// must not keep the admin's rights.
#[tokio::test]
async fn admin_loses_its_connection_when_its_ca_becomes_a_client_ca() {
    let (old, new, dir) = (TestCa::new(), TestCa::new(), TempDir::new().unwrap());
    let files = new.issue_to(dir.path(), "holdfast://7/router/r1", |_| ());
    let client_ca = dir.path().join("client-ca.pem");
    for file in [&files.ca, &client_ca] {
        std::fs::write(file, old.issuer.pem() + &new.issuer.pem()).unwrap();
    }
    let client_files = ClientTlsFiles {
        ca: Some(client_ca),
        cert_and_key: None,
    };
    let router = Tls::load(files.clone()).unwrap();
    let router = router.with_client_files(client_files).unwrap();
    let uri = "holdfast://7/admin/ops";
    let admin_dir = TempDir::new().unwrap();
    let admin = new
        .tls(uri)
        .presenting(&old.issue_to(admin_dir.path(), uri, |_| ()));
    let pair = connect_pair(&router, &admin, Some(ListenerKind::Public)).await;
    let (mut socket, _admin_socket) = pair.unwrap();

    std::fs::write(&files.ca, new.issuer.pem()).unwrap();
    let read = clock::timeout(Duration::from_secs(30), socket.read_u8()).await;
    let error = read.unwrap().unwrap_err().to_string();
    assert!(error.contains("another identity"), "{error}");
}

#[test]
fn truncated_revocation_list_fails_to_load() {
    let ca = TestCa::new();
    let dir = TempDir::new().unwrap();
    let files = ca.issue_to(dir.path(), "holdfast://7/store/s1", |_| ());
    for length in [0, 100] {
        std::fs::write(files.crl(), &ca.crl(1)[..length]).unwrap();
        let error = Tls::load(files.clone()).unwrap_err().to_string();
        assert!(error.contains("crl.pem"), "{error}");
    }
}
