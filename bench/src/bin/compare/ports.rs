//! Free loopback ports. Nothing reserves them from other programs: one may take a port between finding and use, and the start fails.

use std::io;
use std::net::{Ipv4Addr, TcpListener};

/// As many free ports as asked, each chosen by the system.
pub(crate) fn free(count: usize) -> io::Result<Vec<u16>> {
    // All stay bound until all are found, so that no port is found twice.
    let listeners = (0..count)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect::<Result<Vec<_>, _>>()?;
    listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?.port()))
        .collect()
}

/// Neighbouring free ports that nobody else is given who looks for some in the same way, for as long as this lives. The last is not for use:
/// it is what shows that they are taken.
pub(crate) struct Stretch {
    /// The first of them.
    pub(crate) base: u16,
    _claim: TcpListener,
}

/// The first `length` free ports in a row, below the range that systems hand out to clients.
pub(crate) fn free_stretch(length: u16) -> io::Result<Stretch> {
    let bind = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    let claim = |base: u16| {
        let last = base + length.max(1) - 1;
        let _claim = bind(last).ok()?;
        let is_free = (base..last).all(|port| bind(port).is_ok());
        is_free.then_some(Stretch { base, _claim })
    };
    let mut candidates = (10_000..30_000).step_by(usize::from(length.max(1)));
    candidates.find_map(claim).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::AddrInUse,
            format!("no {length} free ports in a row"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_distinct() {
        let mut ports = free(20).expect("free ports");
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 20);
    }

    #[test]
    fn a_stretch_avoids_ports_in_use() {
        let stretch = free_stretch(10).expect("free ports");
        let base = stretch.base;
        let _taken = TcpListener::bind((Ipv4Addr::LOCALHOST, base + 5)).expect("it was free");
        drop(stretch);
        assert_ne!(free_stretch(10).expect("free ports").base, base);
    }

    #[test]
    fn a_stretch_is_given_out_once() {
        let stretches: Vec<_> = (0..5).map(|_| free_stretch(10).expect("free ports")).collect();
        let mut bases: Vec<_> = stretches.iter().map(|stretch| stretch.base).collect();
        bases.dedup();
        assert_eq!(bases.len(), stretches.len());
    }
}
