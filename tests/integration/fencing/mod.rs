//! Fencing tokens, and locks without them.

mod counterexamples;
mod tokens;
mod unfenced;
