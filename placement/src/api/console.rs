//! Serves the web console: static files built from `console/` and embedded in the binary.
//!
//! Every member serves them, and the page talks only to the member it was loaded from. A path that
//! is neither a file nor part of the API is a console route: the browser gets `index.html`, which
//! does its own routing.

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use rust_embed::{EmbeddedFile, RustEmbed};

use super::problem::Problem;

#[derive(RustEmbed)]
#[folder = "../console/dist"]
struct ConsoleAssets;

const INDEX_FILE: &str = "index.html";

/// Files under this prefix have a content hash in their name.
const HASHED_ASSET_PREFIX: &str = "assets/";

/// Allows resources only from this member, and forbids framing.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; font-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'";

/// Prefixes under which an unknown path returns 404 instead of `index.html`.
const NON_PAGE_PREFIXES: [&str; 3] = ["/v1/", "/api/", "/assets/"];

/// Serves a console file, or `index.html` for a console route.
pub(super) async fn serve(request: Request) -> Response {
    let path = request.uri().path();
    let is_read = request.method() == Method::GET || request.method() == Method::HEAD;
    let name = path.trim_start_matches('/');
    match ConsoleAssets::get(name).filter(|_| is_read && !name.is_empty()) {
        Some(file) => file_response(name, file, request.headers()),
        None if is_read && is_page_navigation(path, request.headers()) => {
            match ConsoleAssets::get(INDEX_FILE) {
                Some(page) => file_response(INDEX_FILE, page, request.headers()),
                None => Problem::not_found("this build has no console").into_response(),
            }
        }
        None => Problem::unknown_path(&request).into_response(),
    }
}

/// Returns true for a browser navigating to a page, as opposed to a program requesting an unknown
/// path.
fn is_page_navigation(path: &str, headers: &HeaderMap) -> bool {
    let accepts = headers
        .get(header::ACCEPT)
        .and_then(|accept| accept.to_str().ok());
    let wants_page = accepts.is_some_and(|accepts| accepts.contains("text/html"));
    path == "/"
        || (wants_page
            && !NON_PAGE_PREFIXES
                .iter()
                .any(|prefix| path.starts_with(prefix)))
}

fn file_response(name: &str, file: EmbeddedFile, request_headers: &HeaderMap) -> Response {
    let tag = entity_tag(&file.metadata.sha256_hash());
    let cache_control = if name.starts_with(HASHED_ASSET_PREFIX) {
        "public, max-age=31536000, immutable"
    } else {
        "no-cache"
    };

    let is_cached = request_headers
        .get(header::IF_NONE_MATCH)
        .is_some_and(|is_cached| *is_cached == tag);
    let mut response = if is_cached {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        file.data.into_response()
    };

    let headers = response.headers_mut();
    headers.insert(header::ETAG, tag);
    for (name, value) in [
        (header::CONTENT_TYPE, media_type(name)),
        (header::CACHE_CONTROL, cache_control),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

fn entity_tag(hash: &[u8; 32]) -> HeaderValue {
    let hex: String = hash[..12]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    HeaderValue::from_str(&format!("\"{hex}\""))
        .unwrap_or_else(|_| HeaderValue::from_static("\"\""))
}

fn media_type(name: &str) -> &'static str {
    match name.rsplit_once('.').map_or("", |(_, extension)| extension) {
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        "woff2" => "font/woff2",
        "json" => "application/json",
        "txt" => "text/plain; charset=utf-8",
        _ => "application/octet-stream",
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    async fn get(path: &str, headers: &[(header::HeaderName, &str)]) -> Response {
        let mut request = Request::builder().uri(path);
        for (name, value) in headers {
            request = request.header(name, *value);
        }
        serve(request.body(Body::empty()).unwrap()).await
    }

    #[tokio::test]
    async fn browsers_get_the_index_and_programs_get_404() {
        let html = (header::ACCEPT, "text/html,*/*");
        for path in ["/", "/stores", "/ranges/12"] {
            let page = get(path, std::slice::from_ref(&html)).await;
            assert_eq!(page.status(), StatusCode::OK, "{path}");
            assert_eq!(
                page.headers()[header::CONTENT_TYPE],
                "text/html; charset=utf-8"
            );
            assert_eq!(page.headers()[header::CACHE_CONTROL], "no-cache");
        }
        for (path, headers) in [
            ("/stores", &[][..]),
            ("/v1/storez", std::slice::from_ref(&html)),
        ] {
            assert_eq!(
                get(path, headers).await.status(),
                StatusCode::NOT_FOUND,
                "{path}"
            );
        }
        assert_eq!(
            get("/assets/../index.html", &[html]).await.status(),
            StatusCode::NOT_FOUND
        );
    }

    #[tokio::test]
    async fn etags_revalidate_and_hashed_assets_are_immutable() {
        let hashed = ConsoleAssets::iter()
            .filter(|name| name.starts_with(HASHED_ASSET_PREFIX))
            .map(|name| format!("/{name}"));
        for path in hashed.chain(["/".to_owned()]) {
            let first = get(&path, &[]).await;
            let tag = first.headers()[header::ETAG].to_str().unwrap().to_owned();
            let revalidated = get(&path, &[(header::IF_NONE_MATCH, &tag)]).await;
            assert_eq!(
                (first.status(), revalidated.status()),
                (StatusCode::OK, StatusCode::NOT_MODIFIED),
                "{path}"
            );
            let is_immutable = first.headers()[header::CACHE_CONTROL]
                .to_str()
                .unwrap()
                .contains("immutable");
            assert_eq!(is_immutable, path != "/", "{path}");
            assert_ne!(
                first.headers()[header::CONTENT_TYPE],
                "application/octet-stream",
                "{path}"
            );
        }
    }

    #[test]
    fn index_references_only_embedded_files() {
        let page =
            String::from_utf8(ConsoleAssets::get(INDEX_FILE).unwrap().data.into_owned()).unwrap();
        let references = page
            .split('"')
            .filter(|part| part.starts_with('/') && part.contains('.'));
        let references: Vec<_> = references.collect();
        assert!(!references.is_empty(), "index.html references no files");
        for name in references {
            assert!(
                ConsoleAssets::get(name.trim_start_matches('/')).is_some(),
                "{name} is not embedded"
            );
        }
    }
}
