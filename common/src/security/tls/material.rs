//! The contents of a process's TLS files, and the decision of who a peer is.
//!
//! There can be two CAs. The *cluster CA* issues the *node* certificates, with which processes
//! identify themselves to each other, and those of admins. A router may also trust a *client CA*,
//! whose certificates only name a user, and may present a separate *public* certificate to its
//! clients. The client CA must never be able to issue a node or admin certificate.

use std::sync::Arc;

use rustls::Side;
use rustls::pki_types::CertificateDer;

use super::chain::{OwnChain, common_name, describe, not_after, parse};
use super::files::{ClientTlsFiles, Error, FileStamp, TlsFiles, invalid_file, stamp};
use super::identity::{CertIdentity, IdentityKind};
use super::revocation::{RevokedSet, read_revoked};
use super::trust::{Rejection, Roots, TrustPath, names};
use crate::proto::revocation::RevokedCerts;

/// The certificates, keys, CAs and revocations that are in use.
#[derive(Clone, Debug)]
pub(crate) struct TlsMaterial {
    pub(super) node: NodeMaterial,
    /// From the files, and from the cluster. It only grows.
    pub(super) revoked: Arc<RevokedCerts>,
    /// The versions of the cluster CA's and the client CA's list that `revoked` includes. A long
    /// list is slow to parse, so it is not read again when another file changes.
    crl_stamps: [Option<FileStamp>; 2],
    /// The certificate for a router's clients, if it differs from the node's.
    pub(super) public: Option<OwnChain>,
    /// The client CA, if it differs from the cluster's.
    client_roots: Option<Roots>,
}

/// The process's own certificate, verified against the cluster CA.
#[derive(Clone, Debug)]
pub(super) struct NodeMaterial {
    pub(super) identity: CertIdentity,
    pub(super) chain: OwnChain,
    pub(super) roots: Roots,
    path: TrustPath,
}

/// The other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum PeerKind {
    /// A client or a server that needs an identity from the cluster CA.
    Cluster(Side),
    /// A client of a router, whose certificate can also be from the client CA.
    Public,
}

/// A peer whose certificate is trusted.
#[derive(Clone, Debug)]
pub(super) struct VerifiedPeer {
    /// `None` if the peer is treated like one without a certificate.
    pub(super) identity: Option<CertIdentity>,
    /// See [`TrustPath::not_after`].
    pub(super) not_after: i64,
}

impl TlsMaterial {
    /// Reads the files at `now`, in seconds since the Unix epoch.
    ///
    /// A part that is unusable is taken from `old`, and its error is returned with the result. A
    /// failed renewal therefore delays no revocation. Without `old`, the first error is final.
    pub(super) fn read(
        files: &TlsFiles,
        client_files: &ClientTlsFiles,
        old: Option<&Self>,
        now: i64,
    ) -> Result<(Self, Vec<Error>), Error> {
        let errors = Vec::new();
        let mut parts = Parts { old, errors };

        // Add the certificate revocation lists (CRLs) that have changed. The client CA's list
        // applies only to clients, so that it cannot revoke a node or admin certificate.
        let mut revoked = old.map(|old| old.revoked.clone()).unwrap_or_default();
        let mut crl_stamps = old.map(|old| old.crl_stamps).unwrap_or_default();
        let client_crl = client_files.crl().filter(|path| *path != files.crl());
        let lists = [(Some(files.crl()), false), (client_crl, true)];
        for ((path, clients_only), included) in lists.into_iter().zip(&mut crl_stamps) {
            let Some(path) = path else { continue };
            let current = stamp(&path);
            if current.is_some() && current == *included {
                continue;
            }
            match read_revoked(&path, clients_only) {
                Ok(listed) if listed.count() > 0 => Arc::make_mut(&mut revoked).merge(&listed),
                Ok(_) => {}
                Err(error) if old.is_none() => return Err(error),
                Err(error) => {
                    parts.errors.push(error);
                    continue;
                }
            }
            *included = current;
        }

        // Read the node's certificate and both CAs. If the new files would let the client CA issue
        // node certificates, either may be at fault, so keep the old versions of both.
        let node = NodeMaterial::read(files, &revoked, old.map(|old| &old.node), now);
        let mut node = parts.or_old(node, |old| &old.node)?;
        let client_roots = client_files.ca.as_deref().map(Roots::read).transpose();
        let mut client_roots = parts.or_old(client_roots, |old| &old.client_roots)?;
        if let Some(Err(error)) = client_roots.as_ref().map(|it| node.check_separate(it)) {
            node = parts.or_old(Err(error), |old| &old.node)?;
            client_roots = old.and_then(|old| old.client_roots.clone());
        }

        let public = client_files.cert_and_key.as_ref().map(|(cert, key)| {
            let cas = &client_roots.as_ref().unwrap_or(&node.roots).certificates;
            let chain = OwnChain::read((cert, key), cas, now)?;

            // Reject a renewal that has lost an intermediate certificate, which clients may need.
            // But a chain also gets shorter when its CA drops a cross-signature. So keep the old
            // chain only until it expires, and accept the new one after a restart.
            let usable = old.and_then(|old| old.public.as_ref().filter(|it| now <= it.not_after));
            if let Some(issuer) = usable.and_then(|old| chain.lost_issuer(old)) {
                let reason = format!(
                    "incomplete chain: append the certificate of '{issuer}', or restart the \
                     router if clients trust that CA"
                );
                return Err(invalid_file(cert, reason));
            }
            Ok(chain)
        });
        let public = parts.or_old(public.transpose(), |old| &old.public)?;

        let material = Self {
            node,
            revoked,
            crl_stamps,
            public,
            client_roots,
        };
        Ok((material, parts.errors))
    }

    /// Returns the earliest expiry time in the process's own chains.
    pub(super) fn not_after(&self) -> i64 {
        let public = self.public.iter().map(|chain| chain.not_after);
        public.fold(self.node.chain.not_after, i64::min)
    }

    /// Returns the time at which the last certificate of a separate client CA expires. Earlier ones
    /// may have been replaced already.
    pub(super) fn client_ca_not_after(&self) -> Option<i64> {
        let certificates = self.client_roots.iter().flat_map(|it| &it.certificates);
        let parsed = certificates.flat_map(|der| parse(der));
        parsed.map(|it| not_after(&it)).max()
    }

    /// Returns the CA files from which a peer's certificate can be.
    pub(super) fn roots(&self, kind: PeerKind) -> impl Iterator<Item = &Roots> {
        let client = self.client_roots.as_ref();
        let client = client.filter(|_| kind == PeerKind::Public);
        client.into_iter().chain([&self.node.roots])
    }

    /// Verifies the chain of a peer, and returns who it is.
    pub(super) fn identify(
        &self,
        chain: &[CertificateDer<'_>],
        kind: PeerKind,
        now: i64,
    ) -> Result<VerifiedPeer, Rejection> {
        let der = chain.first().ok_or("no certificate".to_owned())?;
        let leaf = parse(der)?;
        let cluster = self.node.identity.cluster;

        // A certificate can name an identity in the cluster, such as a node or an admin. That claim
        // counts only if the cluster CA has issued it, for this cluster.
        let claimed = CertIdentity::from_certificate(der);
        let as_member = |path: TrustPath| {
            let identity = claimed.clone();
            let identity = identity.and_then(|it| it.check_cluster(cluster).map(|()| it));
            Ok(VerifiedPeer {
                identity: Some(identity.map_err(|it| format!("{}: {it}", describe(&leaf)))?),
                not_after: path.not_after,
            })
        };
        if let PeerKind::Cluster(side) = kind {
            return as_member(self.verify_member(chain, side, now)?);
        }

        // A router's client may have such a certificate too. If its claim fails, it may still be a
        // valid certificate of a user.
        let member_error = if claimed.is_ok() {
            match self.verify_member(chain, Side::Client, now) {
                Ok(path) => return as_member(path),
                Err(error) => Some(error),
            }
        } else {
            None
        };

        // Only the common name of any other certificate counts.
        let roots = self.client_roots.as_ref().unwrap_or(&self.node.roots);
        let revoked = [
            RevokedSet::of_cluster(&self.revoked),
            RevokedSet::of_clients(&self.revoked),
        ];
        let path = roots.verify(chain, Side::Client, &revoked, now);
        let path = path.map_err(|error| member_error.unwrap_or(error))?;
        let name = common_name(&leaf).unwrap_or_default();

        // A placement member forwards the console's requests to routers, with its own certificate.
        // If that counted as a user's, the console's clients would get that user's rights. So a
        // process's certificate gives no identity here, even if the client CA file still trusts it.
        let is_process = claimed.is_ok_and(|it| it.kind.is_process());
        let kind = match self.client_roots {
            _ if is_process => None,
            Some(_) => Some(IdentityKind::External),
            None => (!name.is_empty()).then_some(IdentityKind::Client),
        };
        Ok(VerifiedPeer {
            identity: kind.map(|kind| CertIdentity {
                cluster,
                kind,
                name,
            }),
            not_after: path.not_after,
        })
    }

    /// Verifies that the cluster CA issued a certificate: either a CA in the file, or the
    /// intermediate that issued this process's own. Any other intermediate could be a client CA,
    /// which only routers know. Intermediates are compared by name, so their keys can be renewed.
    fn verify_member(
        &self,
        chain: &[CertificateDer<'_>],
        side: Side,
        now: i64,
    ) -> Result<TrustPath, Rejection> {
        let path =
            self.node
                .roots
                .verify(chain, side, &[RevokedSet::of_cluster(&self.revoked)], now)?;
        let names = path.intermediate_names();
        if names.is_empty() || names == self.node.path.intermediate_names() {
            return Ok(path);
        }
        Err(self.node.other_intermediate(&path).into())
    }
}

impl NodeMaterial {
    /// Reads the files, and checks that the other processes will accept the certificate.
    fn read(
        files: &TlsFiles,
        revoked: &RevokedCerts,
        old: Option<&Self>,
        now: i64,
    ) -> Result<Self, Error> {
        let roots = Roots::read(&files.ca)?;
        let chain = OwnChain::read((&files.cert, &files.key), &roots.certificates, now)?;
        let verify = |side| {
            roots.verify(
                &chain.key.cert,
                side,
                &[RevokedSet::of_cluster(revoked)],
                now,
            )
        };
        let path = verify(Side::Server).and(verify(Side::Client));
        let identity = CertIdentity::from_certificate(&chain.key.cert[0]);
        let new = Self {
            identity: identity.map_err(|error| invalid_file(&files.cert, error))?,
            path: path.map_err(|error| invalid_file(&files.cert, error))?,
            chain,
            roots,
        };

        // A process accepts only the intermediate CAs of its own certificate (`verify_member`).
        // Peers that have not been renewed yet would thus reject a certificate from other
        // intermediates, so do not switch to one. The old certificate stands in for those of the
        // peers. If it no longer verifies, for example because it has expired, compare the direct
        // issuers.
        let issuer = |node: &Self| parse(&node.path.issuers[0]).map(|it| names(&it));
        let is_accepted_by =
            |old: &Self| match new
                .roots
                .verify(&old.chain.key.cert, Side::Client, &[], now)
            {
                Ok(path) => path.intermediate_names() == new.path.intermediate_names(),
                Err(_) => issuer(old) == issuer(&new),
            };
        let reason = match old {
            Some(old) if old.identity != new.identity => {
                format!("the identity is {}, not {}", new.identity, old.identity)
            }
            Some(old) if new.path.issuers.len() > 1 && !is_accepted_by(old) => {
                new.other_intermediate(&new.path)
            }
            _ => return Ok(new),
        };
        Err(invalid_file(&files.cert, reason))
    }

    fn other_intermediate(&self, path: &TrustPath) -> String {
        format!(
            "the issuer, {}, is not the cluster's intermediate CA: to use several, add them all to \
             {} on every process",
            parse(&path.issuers[0]).map_or_else(|reason| reason, |it| describe(&it)),
            self.roots.file.display()
        )
    }

    /// Fails if a client CA could issue node certificates, because it is also in the cluster's CA
    /// file or is one of this node's intermediates. A client CA file that has this node's direct
    /// issuer is exempt: the administrator then uses one CA for both on purpose.
    fn check_separate(&self, client: &Roots) -> Result<(), Error> {
        if client.has_key_of(&self.path.issuers[0]) {
            return Ok(());
        }

        // The two CAs may be intermediates under one root, which is then in both files. In that
        // case, skip the root certificates, but still check every intermediate.
        let shared = self.path.issuers.last().filter(|it| client.has_key_of(it));
        let intermediates = self.path.intermediate_names();
        for der in &client.certificates {
            if let Ok(ca) = parse(der)
                && shared.is_none_or(|root| root != der && ca.subject() != ca.issuer())
                && (self.roots.has_key_of(der) || intermediates.contains(&names(&ca)))
            {
                let reason = format!(
                    "{} could issue node and admin certificates: on every process, keep only the \
                     direct issuer of those in {}",
                    describe(&ca),
                    self.roots.file.display()
                );
                return Err(invalid_file(&client.file, reason));
            }
        }
        Ok(())
    }
}

/// Substitutes the old version for each part of the material that is unusable.
struct Parts<'a> {
    old: Option<&'a TlsMaterial>,
    errors: Vec<Error>,
}

impl Parts<'_> {
    fn or_old<T: Clone>(
        &mut self,
        new: Result<T, Error>,
        part: fn(&TlsMaterial) -> &T,
    ) -> Result<T, Error> {
        match (new, self.old) {
            (Err(error), Some(old)) => {
                self.errors.push(error);
                Ok(part(old).clone())
            }
            (new, _) => new,
        }
    }
}
