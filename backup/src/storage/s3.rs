//! The S3 client. `object_store`'s own HTTP client would add a second version of reqwest, so this
//! module supplies one.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use object_store::{ClientOptions, RetryConfig};
use reqwest::Url;
use rustls::{ClientConfig, RootCertStore};

/// Connects to a bucket with the settings in the `AWS_*` environment variables.
pub(super) fn open(bucket: &str) -> anyhow::Result<AmazonS3> {
    check_environment()?;

    // Only this client trusts the system's CAs. Connections to the cluster must not.
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let client = reqwest::Client::builder()
        .use_preconfigured_tls(tls)
        .connect_timeout(Duration::from_secs(5))
        .timeout(Duration::from_secs(120))
        .build()?;

    let retry = RetryConfig {
        retry_timeout: Duration::from_secs(30),
        ..RetryConfig::default()
    };
    let builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_retry(retry);
    Ok(builder.with_http_connector(Transport(client)).build()?)
}

/// Rejects the values on which `object_store` would panic while it signs a request.
fn check_environment() -> anyhow::Result<()> {
    for (name, value) in std::env::vars_os() {
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        match &*name {
            "AWS_ENDPOINT" | "AWS_ENDPOINT_URL" | "AWS_ENDPOINT_URL_S3" => anyhow::ensure!(
                value.parse::<http::Uri>().is_ok()
                    && Url::parse(&value).is_ok_and(|url| matches!(url.scheme(), "http" | "https")),
                "{name} must be an http or https URL"
            ),
            "AWS_ACCESS_KEY_ID" | "AWS_SESSION_TOKEN" | "AWS_REGION" | "AWS_DEFAULT_REGION" => {
                anyhow::ensure!(
                    value.bytes().all(|byte| byte.is_ascii_graphic()),
                    "{name} contains whitespace or invalid characters"
                )
            }
            _ => {}
        }
    }
    Ok(())
}

#[derive(Clone, Debug)]
struct Transport(reqwest::Client);

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // `object_store` always retries errors of kind `Request`. Every request of a backup is safe
        // to repeat.
        let failed = |error: reqwest::Error| {
            let causes = format!("{:#}", anyhow::Error::from(error.without_url()));
            HttpError::new_boxed(HttpErrorKind::Request, causes.into())
        };
        let request = request
            .map(reqwest::Body::wrap)
            .try_into()
            .map_err(failed)?;
        let response = self.0.execute(request).await.map_err(failed)?;
        let response = http::Response::from(response);
        Ok(response.map(|body| HttpResponseBody::new(body.map_err(failed))))
    }
}
