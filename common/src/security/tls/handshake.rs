//! The rustls configuration of one handshake: the certificate to present, and the peer's checks.
//!
//! Process addresses change, so a server's host name is not verified. Its identity is later
//! compared with the one that it claims in the RPC handshake.

use std::sync::{Arc, LazyLock, OnceLock};

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error,
    PeerIncompatible, ServerConfig, SignatureScheme,
};
use webpki::RawPublicKeyEntity;

use super::chain::parse;
use super::material::{PeerKind, TlsMaterial, VerifiedPeer};
use super::trust::Rejection;

/// A router can present a separate certificate to its clients. A process of the cluster needs the
/// router's certificate from the cluster CA instead, and asks for it by offering this ALPN
/// protocol. The protocol is never selected.
const NODE_PROTOCOL: &[u8] = b"holdfast-node";

/// Maximum number of CA names that a server sends. Clients limit the size of a handshake message.
const MAX_CA_HINTS: usize = 64;

/// Maximum number of certificates that a peer may present.
const MAX_CHAIN_LEN: usize = 16;

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| ring::default_provider().into());

/// The state of one handshake.
#[derive(Debug)]
pub(super) struct Handshake {
    pub(super) material: Arc<TlsMaterial>,
    pub(super) kind: PeerKind,
    /// Set if the peer presents a certificate. Only a completed handshake proves that the peer has
    /// the key.
    pub(super) peer: OnceLock<Result<VerifiedPeer, Rejection>>,
    is_http: bool,
    ca_hints: Vec<DistinguishedName>,
}

impl Handshake {
    /// Prepares a handshake. The client of an HTTP server needs no certificate.
    pub(super) fn new(material: Arc<TlsMaterial>, kind: PeerKind, is_http: bool) -> Arc<Self> {
        // The hints are the names of the trusted CAs, from which a client chooses its certificate.
        // If there are too many, send none. A client then offers whichever certificate it has.
        let anchors = || material.roots(kind).flat_map(|roots| &roots.anchors);
        let mut ca_hints = Vec::new();
        if anchors().count() <= MAX_CA_HINTS {
            ca_hints.extend(anchors().map(|it| DistinguishedName::in_sequence(&it.subject)));
        }
        Arc::new(Self {
            material,
            kind,
            peer: OnceLock::new(),
            is_http,
            ca_hints,
        })
    }

    pub(super) fn server_config(self: &Arc<Self>) -> Result<Arc<ServerConfig>, Error> {
        // etcd's Go clients from 3.5.0 to 3.5.7 do not offer TLS 1.3.
        let versions: &[_] = match self.kind {
            PeerKind::Public => &[&TLS13, &TLS12],
            PeerKind::Cluster(_) => &[&TLS13],
        };
        let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(versions)?
            .with_client_cert_verifier(self.clone())
            .with_cert_resolver(self.clone());
        if self.is_http {
            config.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
        }

        // A resumed session does not present its certificate again, and could outlive it.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    pub(super) fn client_config(self: &Arc<Self>) -> Result<Arc<ClientConfig>, Error> {
        let own = SingleCertAndKey::from(self.material.node.chain.key.clone());
        let mut config = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(self.clone())
            .with_client_cert_resolver(Arc::new(own));
        config.alpn_protocols = vec![NODE_PROTOCOL.into(), b"http/1.1".into()];
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        Ok(Arc::new(config))
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let chain = [std::slice::from_ref(leaf), rest].concat();
        let now = now.as_secs().cast_signed();
        let peer = match chain.len() {
            ..=MAX_CHAIN_LEN => self.material.identify(&chain, self.kind, now),
            _ => Err(format!("the chain has more than {MAX_CHAIN_LEN} certificates").into()),
        };
        match self.peer.get_or_init(|| peer) {
            Ok(_) => Ok(()),
            Err(rejection) => Err(rejection.alert.clone().into()),
        }
    }
}

/// Returns a certificate's key. rustls cannot extract it from a certificate of version 1.
fn public_key(der: &[u8]) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let certificate = parse(der).map_err(|_| CertificateError::BadEncoding)?;
    Ok(certificate.public_key().raw.to_vec().into())
}

impl ResolvesServerCert for Handshake {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut protocols = hello.alpn().into_iter().flatten();
        let is_public = self.kind == PeerKind::Public && !protocols.any(|it| it == NODE_PROTOCOL);
        let public = self.material.public.as_ref().filter(|_| is_public);
        Some(public.unwrap_or(&self.material.node.chain).key.clone())
    }
}

impl ClientCertVerifier for Handshake {
    fn client_auth_mandatory(&self) -> bool {
        !self.is_http
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.ca_hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(end_entity, intermediates, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(cert)?;
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;

        // In TLS 1.2, a scheme does not determine the curve, so it can have several algorithms.
        let schemes = PROVIDER.signature_verification_algorithms.mapping.iter();
        let schemes = schemes.filter(|(scheme, _)| *scheme == dss.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
        if algorithms.any(|it| key.verify_signature(*it, message, dss.signature()).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &PROVIDER.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &public_key(cert)?, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &PROVIDER.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for Handshake {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(end_entity, intermediates, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::PeerIncompatible(PeerIncompatible::Tls12NotOffered))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ClientCertVerifier::verify_tls13_signature(self, message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ClientCertVerifier::supported_verify_schemes(self)
    }
}
