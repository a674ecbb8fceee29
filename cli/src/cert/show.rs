//! `holdfast cert show`: prints the contents of certificates.

use std::net::IpAddr;
use std::path::Path;

use holdfast_common::security::tls;
use serde_json::{Value, json};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

use crate::exit::{CliError, CliResult};
use crate::output::{self, OutputFormat};

/// Prints every certificate in a file.
pub(super) fn run(file: &Path, format: OutputFormat) -> CliResult {
    let chain = tls::read_chain(file).map_err(CliError::usage)?;
    let certificates: Vec<Value> = chain
        .iter()
        .map(|der| describe(der))
        .collect::<CliResult<_>>()?;
    let header = [
        "SUBJECT",
        "NAMES",
        "NOT BEFORE",
        "NOT AFTER",
        "CA",
        "SERIAL",
    ];
    output::print(format, &certificates, &header, |all| {
        all.iter().map(row).collect()
    })
}

fn describe(der: &[u8]) -> CliResult<Value> {
    let (_, certificate) =
        X509Certificate::from_der(der).map_err(|_| CliError::usage("cannot parse certificate"))?;
    let names = certificate.subject_alternative_name().ok().flatten();
    let names: Vec<String> = names
        .iter()
        .flat_map(|names| &names.value.general_names)
        .filter_map(format_san)
        .collect();
    let validity = certificate.validity();
    Ok(json!({
        "subject": certificate.subject().to_string(),
        "issuer": certificate.issuer().to_string(),
        "serial": format!("{:x}", certificate.serial),
        "names": names,
        "not_before": validity.not_before.to_string(),
        "not_after": validity.not_after.to_string(),
        "is_valid_now": validity.is_valid(),
        "is_authority": certificate.is_ca(),
    }))
}

fn format_san(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::URI(text) | GeneralName::DNSName(text) => Some((*text).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or(<[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    }
}

fn row(certificate: &Value) -> Vec<String> {
    let text = |name: &str| certificate[name].as_str().unwrap_or_default().to_owned();
    let names = certificate["names"].as_array().into_iter().flatten();
    let names: Vec<&str> = names.filter_map(Value::as_str).collect();
    vec![
        text("subject"),
        names.join(" "),
        text("not_before"),
        text("not_after"),
        certificate["is_authority"].to_string(),
        text("serial"),
    ]
}
