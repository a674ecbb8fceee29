//! Finds free loopback ports. They are not reserved against other programs: if one takes a port
//! before it is used, startup fails.

use std::io;
use std::net::{Ipv4Addr, TcpListener};

/// Returns `count` free ports chosen by the OS.
pub(crate) fn find_free(count: usize) -> io::Result<Vec<u16>> {
    // Keep all listeners bound until the end, so that no port is returned twice.
    let listeners = (0..count)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect::<Result<Vec<_>, _>>()?;
    listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?.port()))
        .collect()
}

/// A block of consecutive free ports. While this value lives, other callers of [`reserve_block`] do
/// not get the same block. The last port stays bound to mark the reservation and must not be used.
pub(crate) struct PortBlock {
    /// The first port of the block.
    pub(crate) base: u16,
    _reservation: TcpListener,
}

/// Reserves the first block of `length` consecutive free ports below the ephemeral port range.
pub(crate) fn reserve_block(length: u16) -> io::Result<PortBlock> {
    let bind = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    let try_reserve = |base: u16| {
        let last = base + length.max(1) - 1;
        let _reservation = bind(last).ok()?;
        let is_free = (base..last).all(|port| bind(port).is_ok());
        is_free.then_some(PortBlock { base, _reservation })
    };
    let mut candidates = (10_000..30_000).step_by(usize::from(length.max(1)));
    candidates.find_map(try_reserve).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::AddrInUse,
            format!("cannot find {length} consecutive free ports"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_distinct() {
        let mut ports = find_free(20).expect("find free ports");
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 20);
    }

    #[test]
    fn block_avoids_ports_in_use() {
        let block = reserve_block(10).expect("find free ports");
        let base = block.base;
        let _listener =
            TcpListener::bind((Ipv4Addr::LOCALHOST, base + 5)).expect("bind a port of the block");
        drop(block);
        assert_ne!(reserve_block(10).expect("find free ports").base, base);
    }

    #[test]
    fn block_is_reserved_only_once() {
        let blocks: Vec<_> = (0..5)
            .map(|_| reserve_block(10).expect("find free ports"))
            .collect();
        let mut bases: Vec<_> = blocks.iter().map(|block| block.base).collect();
        bases.dedup();
        assert_eq!(bases.len(), blocks.len());
    }
}
