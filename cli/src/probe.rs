//! `holdfast probe`: an HTTP health check for container images that have no curl.

use std::time::Duration;

use clap::Args;
use holdfast_client::Error;

use crate::auth::AuthArgs;
use crate::exit::{CliResult, rejection};

/// Timeout for the probe request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct ProbeArgs {
    /// URL to check, such as https://localhost:7410/ready; the path defaults to /livez
    url: String,
    #[command(flatten)]
    auth: AuthArgs,
}

/// Succeeds if the response has a 2xx status.
pub(crate) async fn run(args: ProbeArgs) -> CliResult {
    let (base, path) = split_url(&args.url);
    let api = args.auth.admin_client(base)?.with_timeout(PROBE_TIMEOUT);
    match api.get_bytes(path).await {
        Err(Error::Rejected(problem)) => Err(rejection(&problem, "check the URL")),
        result => Ok(result.map(drop)?),
    }
}

/// Splits a URL into its base and its path, which defaults to `/livez`.
fn split_url(url: &str) -> (&str, &str) {
    let host = url.find("://").map_or(0, |at| at + 3);
    match url[host..].find('/') {
        Some(at) => url.split_at(host + at),
        None => (url, "/livez"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_defaults_to_livez() {
        assert_eq!(split_url("https://a:1/ready"), ("https://a:1", "/ready"));
        assert_eq!(split_url("https://a:1"), ("https://a:1", "/livez"));
        assert_eq!(split_url("a:1/ready"), ("a:1", "/ready"));
    }
}
