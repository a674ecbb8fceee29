//! A cluster's certificate authority (CA). The CA certificate and every certificate it issues carry
//! the cluster ID.

use std::fs;
use std::path::Path;

use holdfast_common::env::clock;
use holdfast_common::security::tls::CertIdentity;
use holdfast_common::types::ids::ClusterId;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::parse_x509_pem;

use super::files::{self, PemPair};
use crate::exit::{CliError, CliResult};

/// Scheme of the URI SAN that holds the cluster ID in a CA certificate.
const CLUSTER_SCHEME: &str = "holdfast-cluster://";

/// Certificates are backdated by this much to tolerate clock skew.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::minutes(5);

/// A CA and its signing key.
pub(super) struct CertAuthority {
    cluster: ClusterId,
    issuer: Issuer<'static, KeyPair>,
}

/// Parameters of a certificate to issue.
pub(super) struct CertRequest<'a> {
    pub(super) identity: &'a CertIdentity,
    /// Host names and IP addresses.
    pub(super) hosts: Vec<String>,
    pub(super) days: i64,
}

impl CertAuthority {
    /// Generates a self-signed CA certificate and its key.
    pub(super) fn create(cluster: ClusterId, days: i64) -> CliResult<PemPair> {
        let mut params = base_params(&format!("Holdfast cluster {cluster}"), days)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.subject_alt_names = vec![uri_san(&format!("{CLUSTER_SCHEME}{cluster}"))?];
        let key = KeyPair::generate().map_err(anyhow::Error::from)?;
        let certificate = params.self_signed(&key).map_err(anyhow::Error::from)?;
        Ok(PemPair {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        })
    }

    /// Loads the CA from `dir`. If `ca.pem` holds several certificates, the first one is used.
    pub(super) fn read(dir: &Path) -> CliResult<Self> {
        let (certificate, key) = files::paths(dir, "ca");
        let read = |path: &Path| {
            let read_error = |error| CliError::usage(format!("{}: {error}", path.display()));
            fs::read_to_string(path).map_err(read_error)
        };
        let (pem, key) = (read(&certificate)?, read(&key)?);
        let invalid = |reason: &dyn std::fmt::Display| {
            CliError::usage(format!("{}: {reason}", certificate.display()))
        };
        let cluster = cluster_of(&pem)
            .ok_or_else(|| invalid(&"not a CA certificate created by `holdfast cert create-ca`"))?;
        let key = KeyPair::from_pem(&key).map_err(|error| invalid(&error))?;
        let issuer = Issuer::from_ca_cert_pem(&pem, key).map_err(|error| invalid(&error))?;
        Ok(Self { cluster, issuer })
    }

    /// Returns the ID of the CA's cluster.
    pub(super) fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Issues a certificate with a newly generated key.
    pub(super) fn sign(&self, request: &CertRequest<'_>) -> CliResult<PemPair> {
        let CertRequest {
            identity,
            hosts,
            days,
        } = request;
        let mut params = base_params(&identity.name, *days)?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.subject_alt_names = vec![uri_san(&identity.to_string())?];
        if !hosts.is_empty() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        for host in hosts {
            params.subject_alt_names.push(host_san(host)?);
        }
        let key = KeyPair::generate().map_err(anyhow::Error::from)?;
        let certificate = params
            .signed_by(&key, &self.issuer)
            .map_err(anyhow::Error::from)?;
        Ok(PemPair {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        })
    }
}

fn base_params(common_name: &str, days: i64) -> CliResult<CertificateParams> {
    let now = i64::try_from(clock::wall_ms() / 1000).map_err(anyhow::Error::from)?;
    let now = OffsetDateTime::from_unix_timestamp(now).map_err(anyhow::Error::from)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params.not_before = now.saturating_sub(CLOCK_SKEW_ALLOWANCE);
    params.not_after = now.saturating_add(Duration::days(days));
    Ok(params)
}

fn uri_san(text: &str) -> CliResult<SanType> {
    Ok(SanType::URI(text.try_into().map_err(anyhow::Error::from)?))
}

fn host_san(host: &str) -> CliResult<SanType> {
    if let Ok(address) = host.parse() {
        return Ok(SanType::IpAddress(address));
    }
    if !is_host_name(host) {
        let message = format!("{host:?} is not a valid host name or IP address");
        return Err(CliError::usage(message));
    }
    Ok(SanType::DnsName(
        host.try_into().map_err(anyhow::Error::from)?,
    ))
}

/// Returns true for a valid DNS SAN: dot-separated labels, of which the first may be `*`.
fn is_host_name(text: &str) -> bool {
    let is_label_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    text.strip_prefix("*.")
        .unwrap_or(text)
        .split('.')
        .all(|label| !label.is_empty() && label.bytes().all(is_label_byte))
}

/// Extracts the cluster ID from a CA certificate.
fn cluster_of(pem: &str) -> Option<ClusterId> {
    let (_, pem) = parse_x509_pem(pem.as_bytes()).ok()?;
    let certificate = pem.parse_x509().ok()?;
    let names = certificate.subject_alternative_name().ok()??;
    names
        .value
        .general_names
        .iter()
        .find_map(|name| match name {
            GeneralName::URI(uri_san) => uri_san
                .strip_prefix(CLUSTER_SCHEME)?
                .parse()
                .ok()
                .map(ClusterId),
            _ => None,
        })
}

#[cfg(test)]
mod tests {
    use holdfast_common::rpc::Role;
    use holdfast_common::security::tls::{IdentityKind, Tls, TlsFiles};

    use super::*;
    use crate::exit::ExitKind;

    #[test]
    fn issued_certificate_is_accepted_by_nodes() {
        let dir = tempfile::tempdir().expect("create a directory");
        let pair = CertAuthority::create(ClusterId(7), 1).expect("create the CA");
        files::write(dir.path(), "ca", &pair, false).expect("write the CA files");
        let overwrite = files::write(dir.path(), "ca", &pair, false);
        assert!(
            overwrite.is_err(),
            "existing files are not overwritten without --force"
        );
        let authority = CertAuthority::read(dir.path()).expect("load the CA");
        let identity = CertIdentity::new(ClusterId(7), IdentityKind::Node(Role::Store), "s1")
            .expect("name is valid");
        let request = CertRequest {
            identity: &identity,
            hosts: vec!["localhost".into(), "10.0.0.1".into()],
            days: 1,
        };
        let pair = authority.sign(&request).expect("issue a certificate");
        files::write(dir.path(), "s1", &pair, false).expect("write the certificate files");
        let (cert, key) = files::paths(dir.path(), "s1");
        let ca = dir.path().join("ca.pem");
        let mode =
            std::os::unix::fs::MetadataExt::mode(&fs::metadata(&key).expect("stat the key file"));
        assert_eq!(mode & 0o777, 0o600, "only the owner can read the key");
        let tls = Tls::load(TlsFiles { ca, cert, key }).expect("load the certificates");
        assert_eq!(tls.identity(), identity);
    }

    #[test]
    fn invalid_host_names_are_rejected() {
        for host in [
            "kv.example.com",
            "*.example.com",
            "store_1",
            "10.0.0.1",
            "::1",
        ] {
            assert!(host_san(host).is_ok(), "{host}");
        }
        for host in [
            "a.example,b.example",
            "10.0.0.1:7410",
            "[::1]",
            "https://a",
            "a..b",
            "a.*",
            "",
        ] {
            let result = host_san(host).map_err(|error| error.kind());
            assert_eq!(result.err(), Some(ExitKind::Usage), "{host}");
        }
    }
}
