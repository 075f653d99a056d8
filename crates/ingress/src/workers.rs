//! A thread for each core, on which a request stays on its way to a pod and back: passing it from core to core takes a
//! proxy a quarter of its time.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use daemon::Context;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle};

/// How long the threads outlive shutdown; open requests have less.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(6);
/// A deadline that is nearer than all others makes the runtime wake itself through the kernel. With this one always ahead of
/// them, those of requests never are.
const PULSE: Duration = Duration::from_secs(5);
/// So many connections more than another a core may have, and still keep one that it has accepted.
const UNEVEN_MAX: usize = 1;

/// Starts the threads, which end some seconds after shutdown.
///
/// # Errors
/// When the machine has no room for them.
pub(crate) fn start(ctx: &Context) -> anyhow::Result<Vec<Handle>> {
    let count = std::thread::available_parallelism().map_or(1, usize::from);
    let one = |_| {
        let runtime = Builder::new_current_thread().enable_all().build().context("runtime")?;
        let (core, shutdown) = (runtime.handle().clone(), ctx.shutdown.clone());
        let work = async move {
            while tokio::time::timeout(PULSE, shutdown.cancelled()).await.is_err() {}
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        let thread = std::thread::Builder::new().name("ingress".to_owned());
        thread.spawn(move || runtime.block_on(work)).context("thread")?;
        Ok(core)
    };
    (0..count).map(one).collect()
}

/// Listens on an address once and lets each core accept: who comes is taken by a core that has time. A socket for each core
/// (`SO_REUSEPORT`) would share the address with other programs that have such sockets, and take away their clients.
///
/// # Errors
/// When another program has the address, or it is none of this machine's.
pub(crate) fn bind(cores: &[Handle], address: SocketAddr) -> io::Result<Vec<TcpListener>> {
    let listener = std::net::TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    let one = |core: &Handle| {
        let _there = core.enter();
        TcpListener::from_std(listener.try_clone()?)
    };
    cores.iter().map(one).collect()
}

/// The core for a connection that has come `here`, by how many each has. Many that come at once are taken by whoever wakes first,
/// and would stay there for as long as they last.
pub(crate) fn choose(here: usize, connections: impl Iterator<Item = usize>) -> usize {
    let weighed = connections.enumerate().map(|(core, count)| match core == here {
        true => (count, false, core),
        false => (count + UNEVEN_MAX, true, core),
    });
    weighed.min().map_or(here, |(.., core)| core)
}

/// Makes a connection one of the runtime that was entered.
pub(crate) fn bring(stream: TcpStream) -> io::Result<TcpStream> {
    TcpStream::from_std(stream.into_std()?)
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[test]
    fn a_connection_stays_unless_another_core_has_far_fewer() {
        for (here, connections, chosen) in
            [(1, [0, 0, 0], 1), (1, [4, 5, 4], 1), (1, [4, 5, 3], 2), (2, [0, 9, 2], 0)]
        {
            assert_eq!(choose(here, connections.into_iter()), chosen, "{connections:?}");
        }
    }

    #[test]
    fn an_address_is_not_shared_with_other_programs() {
        let ctx = Context::new(CancellationToken::new());
        let cores = start(&ctx).unwrap();
        let _there = cores[0].enter();
        // As balancers listen, which start a new process before the old one ends.
        let other = tokio::net::TcpSocket::new_v4().unwrap();
        other.set_reuseport(true).unwrap();
        other.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let other = other.listen(1).unwrap();
        assert!(bind(&cores, other.local_addr().unwrap()).is_err());
        ctx.shutdown.cancel();
    }
}
