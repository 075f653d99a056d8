//! The `ironclad-ingress` daemon.

/// mimalloc is faster for the many small allocations of a request.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    daemon::start("ingress", ingress::run)
}
