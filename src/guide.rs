//! [how it works]: how_it_works
//! [choosing]: choosing
//! [correctness]: correctness
//! [recipes]: recipes
//! [operations]: operations
//! [moving]: moving
//! [testing]: testing
//! [command]: cli
//! [cron]: cron
//! [compatibility]: compatibility
//! [using]: using
//! [configuration]: configuration
//! [promises]: promises
//! [performance]: performance
//! [errors]: errors
//! [troubleshooting]: troubleshooting
//! [architecture]: https://github.com/redlatch/redlatch/blob/main/docs/ARCHITECTURE.md
//! [proofs]: https://github.com/redlatch/redlatch/blob/main/docs/proofs.md
//! [stored format]: https://github.com/redlatch/redlatch/blob/main/docs/stored-format.md
//!

#![doc = include_str!("../docs/README.md")]

// This module is only compiled for rustdoc and doctests. It renders `docs/` as a guide and tests its examples.

/// Link definitions for the chapters as rendered by rustdoc. The first definition of a link wins, so these override the
/// ones at the end of each Markdown file, which are for readers of the repository.
macro_rules! link_definitions {
    () => {
        concat!(
            // Images are inlined, because rustdoc does not copy the files next to the Markdown.
            include_str!("../docs/images/inline.md"),
            "[architecture]: https://github.com/redlatch/redlatch/blob/main/docs/ARCHITECTURE.md\n",
            "[blocking]: crate::guide::using#programs-that-block\n",
            "[breaking]: crate::guide::operations#breaking-a-lock\n",
            "[breaking lock]: crate::guide::cli#break\n",
            "[certificates]: crate::guide::configuration#passwords-and-certificates\n",
            "[changelog]: https://github.com/redlatch/redlatch/blob/main/CHANGELOG.md\n",
            "[changing credentials]: crate::guide::operations#credentials-that-change\n",
            "[choosing]: crate::guide::choosing\n",
            "[CI steps]: crate::guide::recipes#a-lock-across-ci-steps\n",
            "[command]: crate::guide::cli\n",
            "[compatibility]: crate::guide::compatibility\n",
            "[configuration]: crate::guide::configuration\n",
            "[correctness]: crate::guide::correctness\n",
            "[cron]: crate::guide::cron\n",
            "[dashboard]: https://github.com/redlatch/redlatch/tree/main/examples/observability\n",
            "[drift]: crate::guide::choosing#clock-drift\n",
            "[enough]: crate::guide::correctness#when-a-lock-is-enough\n",
            "[environment]: crate::guide::configuration#environment\n",
            "[examples]: https://github.com/redlatch/redlatch/tree/main/examples\n",
            "[failover]: crate::guide::promises#what-a-failover-can-break\n",
            "[fairness]: crate::guide::using#fairness\n",
            "[features]: crate::guide::configuration#features\n",
            "[gap]: https://github.com/redlatch/redlatch/blob/main/docs/proofs.md#a-chosen-owner-on-a-bare-majority\n",
            "[go live]: crate::guide::operations#before-you-go-live\n",
            "[growth]: crate::guide::correctness#how-long-tokens-grow\n",
            "[guard]: crate::guide::using#the-life-of-a-guard\n",
            "[healing]: crate::guide::using#healing\n",
            "[job once]: crate::guide::cli#a-job-that-runs-once\n",
            "[jump]: crate::guide::choosing#clocks-that-jump\n",
            "[keys]: crate::guide::operations#keys-in-redis\n",
            "[late acquire]: https://github.com/redlatch/redlatch/blob/main/docs/proofs.md#the-remaining-case\n",
            "[leader]: crate::guide::recipes#leader-election\n",
            "[limits]: crate::guide::configuration#limits\n",
            "[log lines]: crate::guide::troubleshooting#log-lines\n",
            "[lost nodes]: crate::guide::operations#when-nodes-are-lost\n",
            "[max_hold]: crate::guide::using#how-long-to-hold\n",
            "[metrics]: crate::guide::operations#metrics\n",
            "[model]: https://github.com/redlatch/redlatch/tree/main/model\n",
            "[moving]: crate::guide::moving\n",
            "[nodes]: crate::guide::configuration#nodes\n",
            "[number of nodes]: crate::guide::choosing#number-of-nodes\n",
            "[once]: crate::guide::recipes#a-job-that-should-succeed-once\n",
            "[outage]: crate::guide::using#outages\n",
            "[payment]: crate::guide::recipes#a-payment\n",
            "[permissions]: crate::guide::operations#acl-permissions\n",
            "[persistence]: crate::guide::choosing#persistence\n",
            "[pool]: crate::guide::recipes#a-worker-pool-across-hosts\n",
            "[promises]: crate::guide::promises\n",
            "[proofs]: https://github.com/redlatch/redlatch/blob/main/docs/proofs.md\n",
            "[quarantine]: crate::guide::choosing#restart-quarantine\n",
            "[readers]: crate::guide::correctness#tokens-of-readers\n",
            "[recipes]: crate::guide::recipes\n",
            "[renewal]: crate::guide::using#renewal\n",
            "[run]: crate::guide::using#work-under-a-lock\n",
            "[sentinel]: crate::guide::configuration#cluster-and-sentinel\n",
            "[settings]: crate::guide::operations#settings-of-the-servers\n",
            "[shared]: crate::guide::using#shared-locks\n",
            "[SQL]: crate::guide::correctness#sql\n",
            "[stored format]: https://github.com/redlatch/redlatch/blob/main/docs/stored-format.md\n",
            "[testing]: crate::guide::testing\n",
            "[tests]: https://github.com/redlatch/redlatch/blob/main/CONTRIBUTING.md#tests-of-the-promises\n",
            "[TLS]: crate::guide::operations#tls\n",
            "[troubleshooting]: crate::guide::troubleshooting\n",
            "[unfenced]: crate::guide::correctness#unfenced-locks\n",
            "[upgrade]: crate::guide::operations#upgrading-nodes-one-by-one\n",
            "[upgrading]: crate::guide::operations#upgrading-redlatch\n",
            "[URLs]: crate::guide::configuration#urls\n",
            "[variables]: crate::guide::cli#servers-and-settings\n",
        )
    };
}

macro_rules! chapters {
    ($($name:ident $file:literal)+) => {$(
        #[doc = link_definitions!()]
        #[doc = ""]
        #[doc = include_str!(concat!("../docs/", $file))]
        pub mod $name {}
    )+};
}

// `ARCHITECTURE.md`, `proofs.md` and `stored-format.md` are for contributors and are not chapters.
chapters! {
    how_it_works "how-it-works.md"
    choosing "choosing.md"
    correctness "correctness.md"
    recipes "recipes.md"
    operations "operations.md"
    moving "moving.md"
    cli "cli.md"
    cron "cron.md"
    compatibility "compatibility.md"
    using "using.md"
    configuration "configuration.md"
    promises "promises.md"
    performance "performance.md"
    errors "errors.md"
    troubleshooting "troubleshooting.md"
}

// This chapter's example needs `test-util`. Without that feature, the chapter is rendered but not tested.
#[cfg(any(feature = "test-util", not(doctest)))]
chapters! {
    testing "testing.md"
}

/// This chapter is now [a section of Choosing](crate::guide::choosing#when-not-to-use-it).
#[deprecated(note = "see `guide::choosing`")]
pub mod when_not {}

/// The answers are now in [Using locks](crate::guide::using) and [the other chapters](crate::guide).
#[deprecated(note = "see `guide::using` and the other chapters")]
pub mod faq {}
