//! A state machine and its values without their types.
//!
//! Generic code is compiled again for each state machine, in the user's crate. So only the applier, the views and the
//! typed methods of the handle are generic. The driver, the client edge and the server use what is here,
//! and are compiled once.
//!
//! The body of an `async fn` is compiled where it is awaited, even if it is not generic. A generic function therefore
//! reaches long untyped work through a function that spawns it or returns it in a box.

pub(crate) mod info;
pub(crate) mod machine;
pub(crate) mod replica;
pub(crate) mod response;
pub(crate) mod view;
