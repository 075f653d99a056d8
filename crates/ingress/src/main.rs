//! The `ironclad-ingress` daemon.

/// A request is many small allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    daemon::start("ingress", ingress::run)
}
