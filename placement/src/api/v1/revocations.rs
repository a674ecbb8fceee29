//! Handlers for revoked certificates (`/v1/revocations`).

use axum::Json;
use axum::extract::State;
use holdfast_api::Page;
use holdfast_api::auth::Revocation;
use holdfast_common::proto::access::AccessChange;
use holdfast_common::proto::revocation::{Issuer, RevokedCerts};
use holdfast_common::security::tls::{format_serial, parse_serial};

use crate::api::extract::{JsonBody, NoQuery};
use crate::api::problem::Problem;
use crate::api::response::Reply;
use crate::api::state::{AdminState, LeaderContext};

/// `GET /v1/revocations`
pub(crate) async fn list(State(admin): State<AdminState>, _: NoQuery) -> Json<Page<Revocation>> {
    // A long list is slow to render. Use the access table's copy, because holding the lock on the
    // replicated state would block the Raft thread.
    Json(Page {
        items: render(&admin.access_table().rules().revoked),
        next_cursor: None,
    })
}

/// `POST /v1/revocations`
pub(crate) async fn add(
    ctx: LeaderContext,
    _: NoQuery,
    JsonBody(request): JsonBody<Revocation>,
) -> Reply<Revocation> {
    let issuer = Issuer {
        name: request.issuer.clone(),
        clients_only: request.clients_only,
    };
    let mut revoked = RevokedCerts::default();
    for serial in &request.serials {
        revoked.insert(
            &issuer,
            [parse_serial(serial)
                .map_err(Problem::invalid)?
                .to_bytes_be()],
        );
    }
    ctx.change_access(AccessChange::RevokeCertificates(revoked))
        .await?;
    Ok(Json(request))
}

pub(super) fn render(revoked: &RevokedCerts) -> Vec<Revocation> {
    Vec::from_iter(revoked.0.iter().map(|(issuer, serials)| Revocation {
        issuer: issuer.name.clone(),
        serials: serials.iter().map(|it| format_serial(it)).collect(),
        clients_only: issuer.clients_only,
    }))
}
