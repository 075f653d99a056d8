//! The `ironclad-proxy` daemon.

/// Gives back what reading all Services has taken, which glibc's does not.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    daemon::start("proxy", proxy::run)
}
