//! The `ironclad-proxy` daemon.

/// Unlike glibc's allocator, mimalloc returns the memory of the initial list to the OS.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    daemon::start("proxy", proxy::run)
}
