//! x
compile_error!("the lead is writing this crate");
