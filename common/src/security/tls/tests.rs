//! Tests of trust decisions, of loading and reloading, and of handshakes with ordinary clients.
//!
//! The *cluster CA* (usually `nodes` here) issues the certificates of processes and admins. Their
//! URI `holdfast://CLUSTER/ROLE/NAME` is their identity. A router may also trust a *client CA*,
//! whose certificates only stand for the *external* user in their common name. `PeerKind::Public`
//! is the router's view of its clients. The URI `x:y` marks a certificate without an identity.

use std::fs;
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, SanType, SigningKey, date_time_ymd,
};
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, Connection, ServerConnection, Side};
use tempfile::TempDir;

use super::handshake::Handshake;
use super::material::PeerKind;
use super::*;

fn read_roots(path: &Path) -> rustls::RootCertStore {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(read_chain(path).unwrap());
    roots
}

const ROUTER: &str = "holdfast://7/router/r1";
const ADMIN: &str = "holdfast://7/admin/ops";
/// The identity of a certificate from the client CA, with the common name that `Cert::leaf` sets.
const ALICE: &str = "holdfast://7/external/alice";

/// The way in which stores and placement members see their clients.
const MEMBER: PeerKind = PeerKind::Cluster(Side::Client);

impl Tls {
    /// Presents the certificate in `files` without the checks of [`Tls::load`].
    pub(crate) fn presenting(self, files: &TlsFiles) -> Self {
        let chain = read_chain(&files.cert);
        let key = read_key(&files.key);
        let key = certified(chain.unwrap(), &key.unwrap());
        Arc::make_mut(&mut self.0.lock().material).node.chain.key = key;
        self
    }
}

fn certified(chain: Vec<CertificateDer<'static>>, key: &PrivateKeyDer<'_>) -> Arc<CertifiedKey> {
    CertifiedKey::new(chain, ring::sign::any_supported_type(key).unwrap()).into()
}

/// A certificate and its key.
struct Cert {
    params: CertificateParams,
    key: Arc<KeyPair>,
    pem: String,
    der: CertificateDer<'static>,
}

impl Cert {
    fn sign(params: CertificateParams, key: Arc<KeyPair>, issuer: Option<&Self>) -> Self {
        let signed = match issuer {
            Some(ca) => params.signed_by(&*key, &ca.issuer()),
            None => params.self_signed(&*key),
        };
        let signed = signed.unwrap();
        let pem = signed.pem();
        let der = signed.into();
        Self {
            params,
            key,
            pem,
            der,
        }
    }

    fn new(name: &str, issuer: Option<&Self>, edit: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        edit(&mut params);
        Self::sign(params, KeyPair::generate().unwrap().into(), issuer)
    }

    fn issuer(&self) -> Issuer<'_, &KeyPair> {
        Issuer::from_params(&self.params, &*self.key)
    }

    /// Issues a certificate for `uri` and `localhost` with the common name `alice`.
    fn leaf(&self, uri: &str) -> Self {
        Self::new("alice", Some(self), |params| {
            params.subject_alt_names = vec![
                SanType::URI(uri.try_into().unwrap()),
                SanType::DnsName("localhost".try_into().unwrap()),
            ];
        })
    }

    /// Signs the names and the key of `other`, for the years from `start` to `end`.
    fn reissue(&self, other: &Self, start: i32, end: i32) -> Self {
        let mut params = other.params.clone();
        (params.not_before, params.not_after) =
            (date_time_ymd(start, 1, 1), date_time_ymd(end, 1, 1));
        Self::sign(params, other.key.clone(), Some(self))
    }

    /// Issues a certificate of X.509 version 1, which has no version field and no extensions.
    fn version_1(&self) -> Self {
        const VERSION_3: &[u8] = b"\xa0\x03\x02\x01\x02";
        const ECDSA_SHA256: &[u8] = b"\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02";
        let sequence = |bytes: &[u8]| {
            rustls::DistinguishedName::in_sequence(bytes)
                .as_ref()
                .to_vec()
        };

        // Remove the version field from the DER of an ordinary certificate, and sign the rest
        // again.
        let leaf = Self::new("alice", Some(self), |_| ());
        let body = chain::parse(&leaf.der)
            .unwrap()
            .tbs_certificate
            .as_ref()
            .to_vec();
        let start = body.windows(5).position(|it| it == VERSION_3).unwrap();
        let body = sequence(&body[start + 5..]);
        let signature = self.key.sign(&body).unwrap();
        let bit_string = [3, signature.len() as u8 + 1, 0];
        let der = sequence(&[&body, ECDSA_SHA256, &bit_string, &signature].concat()).into();
        Self { der, ..leaf }
    }

    /// Writes a revocation list with `other` to `dir`.
    fn revoke(&self, other: &Self, dir: &Path) {
        fs::write(dir.join(CRL_FILE), self.list(other, 0).pem().unwrap()).unwrap();
    }

    /// Returns a revocation list of `other` and of `older` further certificates.
    fn list(&self, other: &Self, older: u128) -> rcgen::CertificateRevocationList {
        let time = date_time_ymd(2001, 1, 1);
        let serial = chain::parse(&other.der).unwrap().serial.to_bytes_be();
        let older = (0..older).map(|number| (u128::MAX / 2 - number).to_be_bytes().to_vec());
        let entry = |serial: Vec<u8>| rcgen::RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: time,
            reason_code: None,
            invalidity_date: None,
        };
        let params = rcgen::CertificateRevocationListParams {
            this_update: time,
            next_update: date_time_ymd(2002, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: older.chain([serial]).map(entry).collect(),
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer()).unwrap()
    }
}

fn ca(name: &str, issuer: Option<&Cert>) -> Cert {
    Cert::new(name, issuer, |it| {
        it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)
    })
}

fn year(year: i32) -> i64 {
    date_time_ymd(year, 1, 1).unix_timestamp()
}

/// A directory with a CA, a chain and a key, which is replaced like a Kubernetes Secret.
struct Secret(TempDir);

impl Secret {
    fn new(cas: &[&Cert], leaf: &Cert, others: &[&Cert]) -> Self {
        let secret = Self(TempDir::new().unwrap());
        secret.write(cas, leaf, others);
        secret
    }

    /// Writes `leaf` last, because the order must not matter.
    fn write(&self, cas: &[&Cert], leaf: &Cert, others: &[&Cert]) {
        let pem = |all: &[&Cert]| String::from_iter(all.iter().map(|it| &*it.pem));
        let version = TempDir::new_in(&self.0).unwrap().keep();
        fs::write(version.join("ca"), pem(cas)).unwrap();
        fs::write(version.join("cert"), pem(others) + &leaf.pem).unwrap();
        fs::write(version.join("key"), leaf.key.serialize_pem()).unwrap();
        let link = self.0.path().join("new");
        std::os::unix::fs::symlink(version, &link).unwrap();
        fs::rename(link, self.dir()).unwrap();
    }

    fn dir(&self) -> PathBuf {
        self.0.path().join("..data")
    }

    fn files(&self) -> TlsFiles {
        let [ca, cert, key] = ["ca", "cert", "key"].map(|name| self.dir().join(name));
        TlsFiles { ca, cert, key }
    }

    /// Loads these files as a router's own, with the client CA and the public certificate in
    /// `client`.
    fn load_with(&self, client: &Self) -> Result<Tls, Error> {
        let TlsFiles { ca, cert, key } = client.files();
        let ca = Some(ca);
        let cert_and_key = Some((cert, key));
        Tls::load(self.files())?.with_client_files(ClientTlsFiles { ca, cert_and_key })
    }
}

/// Returns the files for a router's clients, with `cas` as the client CA.
fn client_secret(cas: &[&Cert]) -> Secret {
    Secret::new(cas, &Cert::new("server", None, |_| ()), &[])
}

/// Returns the identity of a peer, or the reason for its rejection.
fn identify(tls: &Tls, kind: PeerKind, chain: &[&Cert]) -> String {
    let chain = Vec::from_iter(chain.iter().map(|it| it.der.clone()));
    match tls.current().identify(&chain, kind, wall_seconds()) {
        Ok(peer) => peer
            .identity
            .map_or("anonymous".into(), |it| it.to_string()),
        Err(rejection) => format!("rejected: {rejection}"),
    }
}

/// Reloads the files at `now`, and returns the errors.
fn reload(tls: &Tls, now: i64) -> String {
    let mut state = tls.0.lock();
    state.reload(now);
    // Only the test reloads from here on.
    state.checked_at = clock::now() + Duration::from_secs(3_600);
    state.errors.join("\n")
}

#[track_caller]
fn assert_contains(text: impl ToString, part: &str) {
    assert!(text.to_string().contains(part), "{}", text.to_string());
}

/// A CA that the router trusts for clients forges a certificate with a cluster identity. However
/// that CA is related to the cluster's, the certificate is at most a user on the client port, and
/// is rejected between processes.
#[test]
fn client_ca_never_issues_a_node_or_an_admin() {
    let root = ca("root", None);
    let nodes = ca("nodes", Some(&root));
    let sibling = ca("sibling", Some(&root));
    let child = ca("child", Some(&nodes));
    let namesake = ca("nodes", None);
    let cross_signed = nodes.reissue(&namesake, 2001, 3000);
    let imitation = ca("nodes", Some(&sibling));

    // The cluster CA, the client CAs, and the intermediates of the forged certificate.
    let cases: [(&Cert, &[&Cert], &[&Cert]); 9] = [
        (&nodes, &[&namesake], &[&namesake, &nodes]),
        (&nodes, &[&namesake, &nodes], &[&namesake]),
        (&nodes, &[&namesake], &[&cross_signed]),
        (&nodes, &[&root], &[&root, &nodes]),
        (&nodes, &[&child], &[&child]),
        (&root, &[&child], &[&child, &nodes]),
        (&root, &[&sibling], &[&sibling, &nodes]),
        (&root, &[&sibling], &[&imitation, &sibling]),
        (&root, &[&root], &[&sibling]),
    ];
    for (case, (cluster_ca, client_cas, issuers)) in cases.into_iter().enumerate() {
        let node = Secret::new(&[cluster_ca], &nodes.leaf(ROUTER), &[&nodes]);
        let router = node.load_with(&client_secret(client_cas)).unwrap();
        let store = Tls::load(node.files()).unwrap();
        for (uri, user) in [
            (ADMIN, ALICE),
            (ROUTER, "anonymous"),
            ("holdfast://7/client/root", ALICE),
        ] {
            let forged = issuers[0].leaf(uri);
            let chain = [&[&forged], issuers].concat();
            assert_eq!(identify(&router, PeerKind::Public, &chain), user, "{case}");
            for kind in [MEMBER, PeerKind::Cluster(Side::Server)] {
                assert_contains(identify(&router, kind, &chain), "rejected");
                assert_contains(identify(&store, kind, &chain), "rejected");
            }
            let genuine = [&nodes.leaf(uri), &nodes];
            assert_eq!(identify(&router, PeerKind::Public, &genuine), uri, "{case}");
        }
    }
}

/// Intermediates are compared by name. So a client CA with the name of the cluster's intermediate
/// could issue node certificates, and so could one that is in the cluster's CA file.
#[test]
fn client_ca_that_the_cluster_trusts_is_refused() {
    let (root, other) = (ca("root", None), ca("other", None));
    let nodes = ca("nodes", Some(&root));
    let namesake = ca("nodes", Some(&root));
    let leaf = nodes.leaf(ROUTER);
    let client = client_secret(&[&other]);
    let node = Secret::new(&[&root], &leaf, &[&nodes]);
    let refused = node.load_with(&client_secret(&[&namesake]));
    assert_contains(refused.unwrap_err(), "could issue");

    // A CA file often includes the root, which the two CAs can share.
    let users = ca("users", Some(&root));
    let trusting = Secret::new(&[&root, &users], &leaf, &[&nodes]);
    for (node, issuer) in [(&node, &namesake), (&trusting, &users)] {
        let refused = node.load_with(&client_secret(&[issuer, &root]));
        assert_contains(refused.map(drop).unwrap_err(), "could issue");
    }

    let tls = node.load_with(&client).unwrap();
    node.write(&[&root, &other], &leaf, &[&nodes]);
    assert_contains(node.load_with(&client).unwrap_err(), "could issue");
    assert_contains(reload(&tls, wall_seconds()), "could issue");
    assert_eq!(
        identify(&tls, PeerKind::Public, &[&other.leaf(ADMIN)]),
        ALICE
    );
}

#[test]
fn ordinary_certificate_is_its_common_name() {
    let (nodes, root) = (ca("nodes", None), ca("root", None));
    let upper = ca("upper", Some(&root));
    let lower = ca("lower", Some(&upper));
    let expired = root.reissue(&upper, 2001, 2002);
    let alice = lower.leaf("x:y");
    let node = Secret::new(&[&nodes], &nodes.leaf(ROUTER), &[]);
    let tls = node.load_with(&client_secret(&[&expired, &root])).unwrap();

    let named = |name| Cert::new(name, Some(&root), |_| ());
    let twice = Cert::new("Users", Some(&root), |params| {
        let common_name = DnType::CustomDnType(vec![2, 5, 4, 3]);
        params.distinguished_name.push(common_name, "alice");
    });
    let server = |is_ca| {
        Cert::new("alice", Some(&root), |params| {
            params.is_ca = is_ca;
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        })
    };
    let [teletex, bmp] = [
        DnValue::TeletexString("alice".try_into().unwrap()),
        DnValue::BmpString("alice".try_into().unwrap()),
    ]
    .map(|name| {
        Cert::new("", Some(&root), |it| {
            it.distinguished_name.push(DnType::CommonName, name)
        })
    });
    // The chain that a client presents, and a part of its identity or of the reason for rejecting
    // it.
    let cases: [(&[&Cert], &str); 17] = [
        (&[&teletex], ALICE),
        (&[&bmp], ALICE),
        (&[&named("system:node a")], "/external/system:node a"),
        (&[&named("")], "/external/"),
        (&[&twice], ALICE),
        (&[&alice, &root, &expired, &upper, &lower], ALICE),
        (&[&alice, &lower], "'CN=upper' from 'CN=root' expired on"),
        (&[&alice], "append its intermediate"),
        (&[&server(IsCa::NoCa)], "clientAuth"),
        (&[&server(root.params.is_ca)], "rejected"),
        (&[&ca("alice", Some(&root))], ALICE),
        (&[&root.version_1()], ALICE),
        (&[&expired.version_1()], "expired on"),
        (&[&ca("root", None).version_1()], "has version 1"),
        (&[&alice.leaf("x:y"), &alice, &lower, &upper], "rejected"),
        (&[&nodes.leaf("x:y")], "rejected"),
        (&[&nodes.leaf("holdfast://8/admin/ops")], "cluster 8"),
    ];
    for (chain, expected) in cases {
        assert_contains(identify(&tls, PeerKind::Public, chain), expected);
    }

    // The client CA defaults to the cluster's.
    let tls = Tls::load(node.files()).unwrap();
    for (name, expected) in [("bob", "holdfast://7/client/bob"), ("", "anonymous")] {
        let leaf = Cert::new(name, Some(&nodes), |_| ());
        assert_eq!(identify(&tls, PeerKind::Public, &[&leaf]), expected);
        assert_contains(identify(&tls, MEMBER, &[&leaf]), "rejected");
    }
}

#[test]
fn revocations_keep_their_scope_and_apply_despite_a_failed_renewal() {
    let root = ca("root", None);
    let (nodes, users) = (ca("nodes", Some(&root)), ca("users", Some(&root)));
    let node = Secret::new(&[&nodes], &nodes.leaf(ROUTER), &[]);
    let client = client_secret(&[&root, &users]);
    let tls = node.load_with(&client).unwrap();
    let admin = nodes.leaf(ADMIN);
    // Empty both certificate files, so that every reload fails in part.
    for secret in [&node, &client] {
        fs::write(secret.files().cert, "").unwrap();
    }

    let check = |chain: &[&Cert], expected| {
        assert_contains(reload(&tls, wall_seconds()), "no certificate found");
        assert_contains(identify(&tls, PeerKind::Public, chain), expected);
    };
    // The client CA's revocation list does not apply to an admin, but does to its own
    // intermediates.
    nodes.revoke(&admin, &client.dir());
    check(&[&admin, &nodes], ADMIN);
    client.write(&[&root, &users], &admin, &[]);
    root.revoke(&users, &client.dir());
    check(&[&users.leaf("x:y"), &users], "is revoked");
    // The certificate also has a chain to the client CA, but must not become a user's.
    nodes.revoke(&admin, &node.dir());
    check(&[&admin, &nodes], "is revoked");
}

#[test]
fn long_list_applies_as_pem_and_as_der() {
    let root = ca("root", None);
    let admin = root.leaf(ADMIN);
    let list = root.list(&admin, 100_000);
    for contents in [list.pem().unwrap().as_bytes(), list.der()] {
        let node = Secret::new(&[&root], &root.leaf(ROUTER), &[]);
        fs::write(node.dir().join(CRL_FILE), contents).unwrap();
        let tls = Tls::load(node.files()).unwrap();
        assert_contains(identify(&tls, PeerKind::Public, &[&admin]), "is revoked");
    }
}

#[test]
fn unusable_node_certificate_is_neither_loaded_nor_reloaded() {
    let root = ca("root", None);
    let nodes = ca("nodes", Some(&root));
    let leaf = nodes.leaf(ROUTER);
    let node = Secret::new(&[&root], &leaf, &[&nodes]);
    let tls = Tls::load(node.files()).unwrap();
    let only = |usage| {
        Cert::new("r1", Some(&nodes), |params| {
            params.subject_alt_names = leaf.params.subject_alt_names.clone();
            params.extended_key_usages = vec![usage];
        })
    };
    for (new, other, reason) in [
        (&leaf, &root, "append its intermediate"),
        (
            &leaf,
            &root.reissue(&nodes, 2001, 2002),
            "'CN=root' expired on",
        ),
        (
            &nodes.reissue(&leaf, 2001, 2002),
            &nodes,
            "'CN=nodes' expired on",
        ),
        (
            &only(ExtendedKeyUsagePurpose::ServerAuth),
            &nodes,
            "clientAuth",
        ),
        (
            &only(ExtendedKeyUsagePurpose::ClientAuth),
            &nodes,
            "serverAuth",
        ),
        (&nodes.reissue(&leaf, 3000, 3002), &nodes, "valid only from"),
    ] {
        node.write(&[&root], new, &[other]);
        assert_contains(Tls::load(node.files()).unwrap_err(), reason);
        assert_contains(reload(&tls, wall_seconds()), reason);
        assert_eq!(
            tls.current().node.chain.key.cert,
            [leaf.der.clone(), nodes.der.clone()]
        );
    }

    // The last certificate becomes valid, and then expires, without a change of the files.
    assert_eq!(reload(&tls, year(3001)), "");
    assert_eq!(tls.current().not_after(), year(3002));
    assert_contains(reload(&tls, year(3003)), "expired on");
}

#[test]
fn intermediate_can_change_its_key_but_a_new_name_must_be_listed() {
    let root = ca("root", None);
    let [old, rekeyed, renamed] = ["nodes", "nodes", "nodes 2"].map(|name| ca(name, Some(&root)));
    let node = Secret::new(&[&root], &old.leaf(ROUTER), &[&old]);
    let tls = Tls::load(node.files()).unwrap();
    let renew = |cas: &[&Cert], issuer: &Cert| {
        node.write(cas, &issuer.leaf(ROUTER), &[issuer]);
        let errors = reload(&tls, wall_seconds());
        assert_eq!(identify(&tls, MEMBER, &[&old.leaf(ADMIN), &old]), ADMIN);
        errors
    };
    // Peers whose intermediate is listed accept no unlisted one.
    assert_contains(renew(&[&root, &old], &rekeyed), "add them all");
    assert_eq!(renew(&[&root], &rekeyed), "");
    assert_contains(renew(&[&root], &renamed), "add them all");
    assert_eq!(renew(&[&root, &old, &renamed], &renamed), "");
}

#[test]
fn server_chain_is_kept_complete_and_has_the_earliest_expiry() {
    let (nodes, users, root) = (ca("nodes", None), ca("users", None), ca("root", None));
    let upper = root.reissue(&ca("upper", None), 2001, 2900);
    let lower = ca("lower", Some(&upper));
    let leaf = lower.leaf("x:y");
    let node = Secret::new(&[&nodes], &nodes.leaf(ROUTER), &[]);
    let client = Secret::new(&[&users], &leaf, &[&upper, &lower]);
    let tls = node.load_with(&client).unwrap();

    let renew = |cas: &[&Cert], others: &[&Cert]| {
        client.write(cas, &leaf, others);
        let errors = reload(&tls, wall_seconds());
        let sent = tls.current().public.clone().unwrap().key;
        assert_eq!(sent.cert, [&leaf, &lower, &upper].map(|it| it.der.clone()));
        errors
    };
    assert_contains(
        renew(&[&users], &[]),
        "append the certificate of 'CN=lower'",
    );
    assert_contains(
        renew(&[&users], &[&lower]),
        "append the certificate of 'CN=upper'",
    );
    let expired = root.reissue(&upper, 2001, 2002);
    assert_eq!(renew(&[&upper], &[&root, &expired, &lower]), "");
    assert_eq!(tls.current().not_after(), year(2900));

    node.write(
        &[&nodes.reissue(&nodes, 2001, 2800)],
        &nodes.leaf(ROUTER),
        &[],
    );
    assert_eq!(reload(&tls, wall_seconds()), "");
    assert_eq!(tls.current().not_after(), year(2800));
}

/// A renewal that lacks an issuer of the old chain is rejected, because clients may need it. But
/// the CA may have dropped a cross-signature on purpose, so that lasts only until the old chain
/// expires.
#[test]
fn shorter_server_chain_replaces_an_expired_one() {
    let (nodes, root) = (ca("nodes", None), ca("root", None));
    let cross_signed = ca("old root", None).reissue(&root, 2001, 2900);
    let node = Secret::new(&[&nodes], &nodes.leaf(ROUTER), &[]);
    let client = Secret::new(&[&nodes], &root.leaf("x:y"), &[&cross_signed]);
    let tls = node.load_with(&client).unwrap();

    client.write(&[&nodes], &root.leaf("x:y"), &[]);
    assert_contains(reload(&tls, year(2899)), "incomplete chain");
    assert_eq!(reload(&tls, year(2901)), "");
}

/// Runs a handshake with a router in memory.
fn shake_hands(router: &Tls, client: Arc<ClientConfig>) -> Result<(), rustls::Error> {
    let server = Handshake::new(router.current(), PeerKind::Public, true).server_config()?;
    let client = ClientConnection::new(client, "localhost".try_into().unwrap())?;
    let mut ends: [Connection; 2] = [client.into(), ServerConnection::new(server)?.into()];
    while ends.iter().any(|end| end.is_handshaking()) {
        let mut bytes = Vec::new();
        ends[0].write_tls(&mut bytes).unwrap();
        ends[1].read_tls(&mut &bytes[..]).unwrap();
        ends[1].process_new_packets()?;
        ends.reverse();
    }
    Ok(())
}

#[test]
fn clients_get_the_server_certificate_and_must_own_their_key() {
    let (nodes, users) = (ca("nodes", None), ca("users", None));
    let node = Secret::new(&[&nodes], &nodes.leaf(ROUTER), &[]);
    let client = Secret::new(&[&users], &users.leaf("x:y"), &[]);
    let tls = node.load_with(&client).unwrap();
    let alice = users.version_1();
    for version in [&TLS12, &TLS13] {
        for (owner, is_accepted) in [(&alice, true), (&nodes, false)] {
            let key = owner.key.serialize_der().try_into().unwrap();
            let own = SingleCertAndKey::from(certified(vec![alice.der.clone()], &key));
            let config = ClientConfig::builder_with_protocol_versions(&[version])
                .with_root_certificates(read_roots(&client.files().ca))
                .with_client_cert_resolver(Arc::new(own));
            assert_eq!(shake_hands(&tls, config.into()).is_ok(), is_accepted);
        }
    }

    let member = Handshake::new(tls.current(), PeerKind::Cluster(Side::Server), false);
    assert_eq!(shake_hands(&tls, member.client_config().unwrap()), Ok(()));
}
