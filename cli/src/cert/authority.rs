//! A cluster's certificate authority (CA). The CA certificate and every certificate it issues carry
//! the cluster ID.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use holdfast_common::env::clock;
use holdfast_common::security::tls::{self, CertIdentity};
use holdfast_common::types::ids::ClusterId;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SanType,
};
use time::{Duration, OffsetDateTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::num_bigint::BigUint;
use x509_parser::parse_x509_certificate;

use super::files::{self, PemPair};
use crate::exit::{CliError, CliResult};

/// Scheme of the URI SAN that holds the cluster ID in a CA certificate.
const CLUSTER_SCHEME: &str = "holdfast-cluster://";

/// Certificates are backdated by this much to tolerate clock skew.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::minutes(5);

/// A CA and its signing key.
pub(super) struct CertAuthority {
    pub(super) cluster: ClusterId,
    /// The distinguished name, which all CAs of the cluster share.
    pub(super) subject: String,
    not_after: OffsetDateTime,
    issuer: Issuer<'static, KeyPair>,
}

impl CertAuthority {
    /// Generates a self-signed CA certificate and its key.
    pub(super) fn create(cluster: ClusterId, days: i64) -> CliResult<PemPair> {
        let mut params = base_params(&format!("Holdfast cluster {cluster}"), days);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.subject_alt_names = vec![uri_san(&format!("{CLUSTER_SCHEME}{cluster}"))?];
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?;
        Ok(PemPair {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        })
    }

    /// Loads the CA from `dir`. During a rotation `ca.pem` holds several certificates, and the one
    /// that matches `ca-key.pem` is used.
    pub(super) fn read(dir: &Path) -> CliResult<Self> {
        let (path, key_path) = files::paths(dir, "ca");
        let chain = tls::read_chain(&path).map_err(CliError::usage)?;
        let key =
            fs::read_to_string(&key_path).map_err(|error| CliError::file(&key_path, error))?;
        let key = KeyPair::from_pem(&key).map_err(|error| CliError::file(&key_path, error))?;
        let (der, certificate) = chain
            .iter()
            .filter_map(|der| Some((der, parse_x509_certificate(der).ok()?.1)))
            .find(|(_, ca)| ca.public_key().subject_public_key.as_ref() == key.public_key_raw())
            .ok_or_else(|| CliError::file(&path, "no certificate matches ca-key.pem"))?;
        let foreign = "not a CA certificate created by `holdfast cert create-ca`";
        Ok(Self {
            cluster: cluster_of(&certificate).ok_or_else(|| CliError::file(&path, foreign))?,
            subject: certificate.subject().to_string(),
            not_after: certificate.validity().not_after.to_datetime(),
            issuer: Issuer::from_ca_cert_der(der, key)
                .map_err(|error| CliError::file(&path, error))?,
        })
    }

    /// Returns a PEM revocation list with these serial numbers and revocation times.
    pub(super) fn sign_crl(
        &self,
        revoked: &BTreeMap<BigUint, OffsetDateTime>,
    ) -> CliResult<String> {
        let entries = revoked.iter().map(|(serial, time)| RevokedCertParams {
            serial_number: serial.to_bytes_be().into(),
            revocation_time: *time,
            reason_code: None,
            invalidity_date: None,
        });
        let now = now();
        let params = CertificateRevocationListParams {
            this_update: now.saturating_sub(CLOCK_SKEW_ALLOWANCE),
            next_update: self.not_after.max(now),
            crl_number: clock::wall_ms().into(),
            issuing_distribution_point: None,
            revoked_certs: entries.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(params.signed_by(&self.issuer)?.pem()?)
    }

    /// Issues a certificate with a newly generated key. `hosts` are names or IP addresses.
    pub(super) fn sign(
        &self,
        identity: &CertIdentity,
        hosts: &[String],
        days: i64,
    ) -> CliResult<PemPair> {
        let mut params = base_params(&identity.name, days);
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
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        Ok(PemPair {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        })
    }
}

/// Returns the current time in whole seconds.
pub(super) fn now() -> OffsetDateTime {
    OffsetDateTime::UNIX_EPOCH + std::time::Duration::from_secs(clock::wall_ms() / 1000)
}

fn base_params(common_name: &str, days: i64) -> CertificateParams {
    let now = now();
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params.not_before = now.saturating_sub(CLOCK_SKEW_ALLOWANCE);
    params.not_after = now.saturating_add(Duration::days(days));
    params
}

fn uri_san(text: &str) -> CliResult<SanType> {
    Ok(SanType::URI(text.try_into()?))
}

fn host_san(host: &str) -> CliResult<SanType> {
    if let Ok(address) = host.parse() {
        return Ok(SanType::IpAddress(address));
    }
    if super::parse_host(host).is_err() {
        let message = format!("{host:?} is not a valid host name or IP address");
        return Err(CliError::usage(message));
    }
    Ok(SanType::DnsName(host.try_into()?))
}

/// Extracts the cluster ID from a CA certificate.
fn cluster_of(certificate: &X509Certificate<'_>) -> Option<ClusterId> {
    let extension = certificate.subject_alternative_name().ok()??;
    let mut names = extension.value.general_names.iter();
    names.find_map(|name| match name {
        GeneralName::URI(uri) => Some(ClusterId(uri.strip_prefix(CLUSTER_SCHEME)?.parse().ok()?)),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use holdfast_common::security::tls::{IdentityKind, Tls, TlsFiles};
    use holdfast_common::types::role::Role;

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
        let hosts = ["localhost".into(), "10.0.0.1".into()];
        let pair = authority
            .sign(&identity, &hosts, 1)
            .expect("issue a certificate");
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

    #[test]
    fn ca_certificate_is_selected_by_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = [7, 8].map(|id| CertAuthority::create(ClusterId(id), 1).unwrap());
        let read = |certificate| {
            let key = new.key.clone();
            files::write(dir.path(), "ca", &PemPair { certificate, key }, true).unwrap();
            CertAuthority::read(dir.path()).ok().map(|ca| ca.cluster)
        };
        assert_eq!(read(old.certificate.clone()), None);
        assert_eq!(read(old.certificate + &new.certificate), Some(ClusterId(8)));
    }
}
