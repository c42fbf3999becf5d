//! Whether TLS can begin: rustls panics at the first connection if nobody has chosen its cryptography.

/// What to do about it.
pub(crate) const NO_PROVIDER: &str = "TLS with rustls needs a crypto provider: enable exactly one of rustls' features \
    `ring` and `aws_lc_rs`, or call `rustls::crypto::ring::default_provider().install_default()` before you build the \
    manager";

/// Whether rustls knows which cryptography to use. The application chooses it, or rustls' features do if they leave
/// no choice.
#[cfg(feature = "tls-rustls")]
pub(crate) fn has_provider() -> bool {
    rustls::crypto::CryptoProvider::get_default().is_some() || features::has_single_provider()
}

/// The system's library needs no choice.
#[cfg(not(feature = "tls-rustls"))]
pub(crate) const fn has_provider() -> bool {
    true
}

/// Which of rustls' features are on, whichever crate of the program has asked for them. Nothing else tells: rustls itself
/// answers with a panic. The names of its modules hide those below, where it has them.
#[cfg(feature = "tls-rustls")]
mod features {
    use rustls::crypto::CryptoProvider;

    /// Whether there is just one provider, so that rustls takes it unasked.
    pub(super) fn has_single_provider() -> bool {
        #[allow(
            unused_imports,
            reason = "without these features it brings nothing that is used here"
        )]
        use rustls::crypto::*;
        is_enabled(ring::default_provider) != is_enabled(aws_lc_rs::default_provider)
    }

    fn is_enabled<T: Provider>(_: fn() -> T) -> bool {
        T::IS_ENABLED
    }

    trait Provider {
        const IS_ENABLED: bool;
    }

    impl Provider for CryptoProvider {
        const IS_ENABLED: bool = true;
    }

    struct Missing;

    impl Provider for Missing {
        const IS_ENABLED: bool = false;
    }

    #[allow(dead_code, reason = "hidden by rustls' own if that is there")]
    mod ring {
        pub(super) const fn default_provider() -> super::Missing {
            super::Missing
        }
    }

    #[allow(dead_code, reason = "hidden by rustls' own if that is there")]
    mod aws_lc_rs {
        pub(super) const fn default_provider() -> super::Missing {
            super::Missing
        }
    }
}
