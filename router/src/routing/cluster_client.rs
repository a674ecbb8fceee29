//! The router's link to its cluster: its identity, its RPC client and the range map stream.

use futures::stream::BoxStream;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::proto::placement::MapEvent;
use holdfast_common::rpc::{Client, ClientConfig, ClusterIdCell, PeerInfo, Role};
use holdfast_common::security::tls;
use holdfast_common::security::tls::{Tls, TlsFiles};

use super::map_feed;

/// RPC clients and range map stream of one router.
pub(crate) struct ClusterClient {
    /// RPC client for placement members and, once the cluster ID is known, for stores.
    pub client: Client,
    /// Placement driver client. Shares the member list that `events` discovers.
    pub placement: PlacementClient,
    /// Router certificate, if the cluster uses TLS.
    pub tls: Option<Tls>,
    /// Endless stream of the full range map followed by its updates.
    pub events: BoxStream<'static, MapEvent>,
}

impl ClusterClient {
    /// Creates the clients for the cluster with the given placement members. A name in the
    /// certificate overrides `name`. No connection is opened until `events` is first polled.
    ///
    /// # Errors
    /// The certificate is not a router certificate.
    pub(crate) fn new(
        placement: &[String],
        name: &str,
        files: Option<TlsFiles>,
    ) -> Result<Self, tls::Error> {
        let cluster = ClusterIdCell::default();
        let tls = Tls::load_for_process(files, Role::Router, None)?;
        let cert_name = tls.as_ref().map(|tls| tls.identity().name);
        let name = cert_name.unwrap_or_else(|| name.to_owned());
        let identity = PeerInfo::new(Role::Router, 0, name);
        let config = ClientConfig {
            tls: tls.clone(),
            ..ClientConfig::default()
        };
        let client = Client::new(config, cluster.clone(), identity);
        let members = placement.to_vec();
        let placement = PlacementClient::new(members.clone(), client.clone());
        let events = map_feed::events(placement.clone(), client.clone(), members, cluster);
        Ok(Self {
            client,
            placement,
            tls,
            events,
        })
    }
}
