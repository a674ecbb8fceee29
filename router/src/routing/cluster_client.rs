//! What connects a router with its cluster: who it is, how it calls others, and the map as it changes.

use futures::stream::BoxStream;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::proto::placement::MapEvent;
use holdfast_common::rpc::{Client, ClientConfig, ClusterIdCell, PeerInfo, Role};
use holdfast_common::security::tls;
use holdfast_common::security::tls::{Files, Tls};

use super::map_feed;

/// See the module.
pub(crate) struct Uplink {
    /// Calls placement members, and stores once the cluster is known.
    pub client: Client,
    /// Asks the placement driver, and knows as many of its members as `events` has learnt of.
    pub placement: PlacementClient,
    /// The router's certificate, where the cluster has TLS.
    pub tls: Option<Tls>,
    /// The map, then its changes. Never ends.
    pub events: BoxStream<'static, MapEvent>,
}

impl Uplink {
    /// For a router of this name, unless its certificate has another, of the cluster with these placement members. Nothing is
    /// dialed before the first event is asked for.
    ///
    /// # Errors
    /// The certificate is not a router's.
    pub(crate) fn new(placement: &[String], name: &str, files: Option<Files>) -> Result<Self, tls::Error> {
        let cluster = ClusterIdCell::default();
        let tls = Tls::of_process(files, Role::Router, None)?;
        let certified = tls.as_ref().map(|tls| tls.identity().name);
        let name = certified.unwrap_or_else(|| name.to_owned());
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
