//! [using]: crate::guide::using
//! [recipes]: crate::guide::recipes
//! [command]: crate::guide::cli
//! [cron]: crate::guide::cron
//! [choosing]: crate::guide::choosing
//! [correctness]: crate::guide::correctness
//! [promises]: crate::guide::promises
//! [configuration]: crate::guide::configuration
//! [operations]: crate::guide::operations
//! [errors]: crate::guide::errors
//! [troubleshooting]: crate::guide::troubleshooting
//! [testing]: crate::guide::testing
//! [moving]: crate::guide::moving
//! [compatibility]: crate::guide::compatibility
//! [performance]: crate::guide::performance
//! [edge cases]: crate::guide::edge_cases
//! [how it works]: crate::guide::how_it_works
//! [architecture]: crate::guide::architecture
//! [proofs]: crate::guide::proofs
//! [stored format]: crate::guide::stored_format
//! [changelog]: crate::guide::changelog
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
            "[a release whose reply was lost]: crate::guide::proofs#a-release-whose-reply-was-lost\n",
            "[architecture]: crate::guide::architecture\n",
            "[blocking]: crate::guide::using#programs-that-block\n",
            "[breaking]: crate::guide::operations#breaking-a-lock\n",
            "[breaking lock]: crate::guide::cli#break\n",
            "[certificates]: crate::guide::configuration#passwords-and-certificates\n",
            "[changelog]: crate::guide::changelog\n",
            "[changing credentials]: crate::guide::operations#credentials-that-change\n",
            "[choosing]: crate::guide::choosing\n",
            "[chosen owners]: crate::guide::edge_cases#chosen-owner-tokens\n",
            "[CI steps]: crate::guide::recipes#a-lock-across-ci-steps\n",
            "[claims]: crate::guide::architecture#claims\n",
            "[command]: crate::guide::cli\n",
            "[compatibility]: crate::guide::compatibility\n",
            "[configuration]: crate::guide::configuration\n",
            "[connections]: crate::guide::edge_cases#connections\n",
            "[correctness]: crate::guide::correctness\n",
            "[cron]: crate::guide::cron\n",
            "[dashboard]: crate::guide::recipes#example-programs\n",
            "[done marks]: crate::guide::proofs#done-marks\n",
            "[drift]: crate::guide::choosing#clock-drift\n",
            "[edge cases]: crate::guide::edge_cases\n",
            "[enough]: crate::guide::correctness#when-a-lock-is-enough\n",
            "[environment]: crate::guide::configuration#environment\n",
            "[examples]: crate::guide::recipes#example-programs\n",
            "[failover]: crate::guide::promises#what-a-failover-can-break\n",
            "[fairness]: crate::guide::using#fairness\n",
            "[features]: crate::guide::configuration#features\n",
            "[gap]: crate::guide::proofs#a-chosen-owner-on-a-bare-majority\n",
            "[go live]: crate::guide::operations#before-you-go-live\n",
            "[growth]: crate::guide::correctness#how-long-tokens-grow\n",
            "[guard]: crate::guide::using#the-life-of-a-guard\n",
            "[healing]: crate::guide::using#healing\n",
            "[healing limits]: crate::guide::edge_cases#healing\n",
            "[healing rule h]: crate::guide::proofs#healing-rule-h\n",
            "[how it works]: crate::guide::how_it_works\n",
            "[job once]: crate::guide::cli#a-job-that-runs-once\n",
            "[jump]: crate::guide::choosing#clocks-that-jump\n",
            "[keys]: crate::guide::operations#keys-in-redis\n",
            "[late acquire]: crate::guide::proofs#the-remaining-case\n",
            "[leader]: crate::guide::recipes#leader-election\n",
            "[limits]: crate::guide::configuration#limits\n",
            "[log lines]: crate::guide::troubleshooting#log-lines\n",
            "[lost nodes]: crate::guide::operations#when-nodes-are-lost\n",
            "[master]: crate::guide::edge_cases#choosing-a-master-behind-sentinel\n",
            "[max_hold]: crate::guide::using#how-long-to-hold\n",
            "[metrics]: crate::guide::operations#metrics\n",
            "[model]: crate::guide::proofs\n",
            "[moving]: crate::guide::moving\n",
            "[nodes]: crate::guide::configuration#nodes\n",
            "[number of nodes]: crate::guide::choosing#number-of-nodes\n",
            "[once]: crate::guide::recipes#a-job-that-should-succeed-once\n",
            "[order]: crate::guide::edge_cases#the-order-of-waiters\n",
            "[outage]: crate::guide::using#outages\n",
            "[payment]: crate::guide::recipes#a-payment\n",
            "[permissions]: crate::guide::operations#acl-permissions\n",
            "[persistence]: crate::guide::choosing#persistence\n",
            "[pool]: crate::guide::recipes#a-worker-pool-across-hosts\n",
            "[promises]: crate::guide::promises\n",
            "[proofs]: crate::guide::proofs\n",
            "[quarantine]: crate::guide::choosing#restart-quarantine\n",
            "[reader limits]: crate::guide::edge_cases#readers\n",
            "[readers]: crate::guide::correctness#tokens-of-readers\n",
            "[recipes]: crate::guide::recipes\n",
            "[renewal]: crate::guide::using#renewal\n",
            "[rule 11 a reply must identify its request]: crate::guide::proofs#rule-11-a-reply-must-identify-its-request\n",
            "[run]: crate::guide::using#work-under-a-lock\n",
            "[sentinel]: crate::guide::configuration#cluster-and-sentinel\n",
            "[settings]: crate::guide::operations#settings-of-the-servers\n",
            "[shared]: crate::guide::using#shared-locks\n",
            "[sharedlua]: crate::guide::stored_format#sharedlua\n",
            "[SQL]: crate::guide::correctness#sql\n",
            "[stored format]: crate::guide::stored_format\n",
            "[testing]: crate::guide::testing\n",
            "[the lock]: crate::guide::stored_format#the-lock\n",
            "[the turn]: crate::guide::stored_format#the-turn\n",
            "[TLS]: crate::guide::operations#tls\n",
            "[troubleshooting]: crate::guide::troubleshooting\n",
            "[unfenced]: crate::guide::correctness#unfenced-locks\n",
            "[Unreleased]: crate::guide::changelog#unreleased\n",
            "[upgrade]: crate::guide::operations#upgrading-nodes-one-by-one\n",
            "[upgrading]: crate::guide::operations#upgrading-redlatch\n",
            "[URLs]: crate::guide::configuration#urls\n",
            "[using]: crate::guide::using\n",
            "[variables]: crate::guide::cli#servers-and-settings\n",
            "[what it does not promise]: crate::guide::promises#what-it-does-not-promise\n",
            "[what it promises]: crate::guide::promises#what-it-promises\n",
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
    edge_cases "edge-cases.md"
    architecture "ARCHITECTURE.md"
    proofs "proofs.md"
    stored_format "stored-format.md"
    changelog "../CHANGELOG.md"
}

// This chapter's example needs `test-util`. Without that feature, the chapter is rendered but not tested.
#[cfg(any(feature = "test-util", not(doctest)))]
chapters! {
    testing "testing.md"
}

/// This chapter is now [a section of Choosing](crate::guide::choosing#when-not-to-use-it).
#[doc(hidden)]
#[deprecated(note = "see `guide::choosing`")]
pub mod when_not {}

/// The answers are now in [Using locks](crate::guide::using) and [the other chapters](crate::guide).
#[doc(hidden)]
#[deprecated(note = "see `guide::using` and the other chapters")]
pub mod faq {}
