//! The resources that let clusters run concurrently on one machine.

use std::net::TcpListener;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use anyhow::Context;
use tempfile::TempDir;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::BASE_PORT;

/// Number of lightly loaded clusters that share one core.
const PERMITS_PER_CORE: usize = 3;

/// Limits the clusters of this process, because elections time out on a starved machine.
static CPU: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(Load::Exclusive.permits()));

/// The share of the machine that a test needs.
#[derive(Clone, Copy, Debug)]
pub enum Load {
    /// The test mostly waits.
    Light,
    /// The test sends requests continuously.
    Heavy,
    /// The test takes measurements, and runs alone.
    Exclusive,
}

impl Load {
    fn permits(self) -> usize {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        match self {
            Self::Light => 1,
            Self::Heavy => PERMITS_PER_CORE,
            Self::Exclusive => cores * PERMITS_PER_CORE,
        }
    }
}

/// A temporary directory, a loopback subnet and a share of the CPUs, all released on drop.
pub struct Site {
    dir: TempDir,
    subnet: String,
    /// Keeps other tests, including those of other processes, from choosing the same subnet.
    _reservation: TcpListener,
    permit: Arc<SemaphorePermit<'static>>,
}

impl Site {
    /// Waits until the machine has room for `load`. A test that already has a site must call
    /// [`Self::another`] instead, because waiting while it holds permits can deadlock.
    pub async fn reserve(load: Load) -> anyhow::Result<Self> {
        let permit = CPU.acquire_many(load.permits().try_into()?).await?;
        Self::with_permit(Arc::new(permit))
    }

    /// Returns a second site within the same share of the CPUs.
    pub fn another(&self) -> anyhow::Result<Self> {
        Self::with_permit(self.permit.clone())
    }

    fn with_permit(permit: Arc<SemaphorePermit<'static>>) -> anyhow::Result<Self> {
        let reserve = |_| {
            let subnet = format!(
                "127.{}.{}",
                rand::random_range(1..255),
                rand::random::<u8>()
            );
            let listener = TcpListener::bind(format!("{subnet}.254:{BASE_PORT}")).ok()?;
            Some((subnet, listener))
        };
        let (subnet, reservation) = (0..100)
            .find_map(reserve)
            .with_context(|| format!("port {BASE_PORT} is in use on all loopback addresses"))?;
        Ok(Self {
            dir: TempDir::with_prefix("holdfast-test-")?,
            subnet,
            _reservation: reservation,
            permit,
        })
    }

    /// Returns the temporary directory.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the IP address with this number, from 1 to 253.
    pub fn host(&self, number: usize) -> String {
        format!("{}.{number}", self.subnet)
    }
}
