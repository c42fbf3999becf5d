//! The manual. Start with [Using locks](using), with [Moving](moving) if you have lock code of your own, or with
//! [The command](cli) for shell scripts.

// This module is only compiled for rustdoc and doctests. It renders `docs/` as a guide and tests its examples.

/// Link definitions for the chapters as rendered by rustdoc. The first definition of a link wins, so these override the
/// ones at the end of each Markdown file, which are for readers of the repository.
macro_rules! link_definitions {
    () => {
        concat!(
            // Images are inlined, because rustdoc does not copy the files next to the Markdown.
            include_str!("../docs/images/inline.md"),
            "[addresses]: crate::guide::configuration#names-and-addresses\n",
            "[blocking]: crate::guide::using#programs-that-block\n",
            "[blocking work]: crate::guide::using#blocking-work\n",
            "[breaking]: crate::guide::operations#breaking-a-lock\n",
            "[breaking lock]: crate::guide::cli#break\n",
            "[cancel safety]: crate::guide::using#cancel-safety\n",
            "[certificates]: crate::guide::passwords_and_certificates\n",
            "[CI steps]: crate::guide::recipes#a-lock-across-ci-steps\n",
            "[claims]: crate::guide::architecture#claims\n",
            "[cluster]: crate::guide::cluster_and_sentinel#cluster\n",
            "[cluster addresses]: crate::guide::cluster_and_sentinel#addresses-of-the-servers\n",
            "[cluster keys]: crate::guide::cluster_and_sentinel#keys-and-traffic\n",
            "[command]: crate::guide::cli\n",
            "[command passwords]: crate::guide::cli#passwords\n",
            "[command run]: crate::guide::cli#run\n",
            "[compatibility]: crate::guide::compatibility\n",
            "[conditions]: crate::guide::proofs#conditions-of-promises-10-to-13\n",
            "[configuration]: crate::guide::configuration\n",
            "[connections]: crate::guide::configuration#connections\n",
            "[correctness]: crate::guide::correctness\n",
            "[credentials]: crate::guide::passwords_and_certificates#credentials-that-change\n",
            "[cron]: crate::guide::cron\n",
            "[dashboard]: crate::guide::recipes#example-programs\n",
            "[default user]: crate::guide::aof#aof-and-the-default-user\n",
            "[defaults]: crate::guide::configuration#settings-of-the-manager\n",
            "[drift]: crate::guide::configuration#clock-drift\n",
            "[enabling AOF]: crate::guide::aof#enabling-aof\n",
            "[enough]: crate::guide::correctness#when-a-lock-is-enough\n",
            "[environment]: crate::guide::configuration#environment\n",
            "[errors]: crate::guide::using#errors\n",
            "[events]: crate::guide::json#events\n",
            "[examples]: crate::guide::recipes#example-programs\n",
            "[failover]: crate::guide::promises#what-a-failover-can-break\n",
            "[fairness]: crate::guide::using#fairness\n",
            "[features]: crate::guide::configuration#features\n",
            "[go live]: crate::guide::operations#before-you-go-live\n",
            "[growth]: crate::guide::correctness#how-long-tokens-grow\n",
            "[guard]: crate::guide::using#the-life-of-a-guard\n",
            "[healing]: crate::guide::using#healing\n",
            "[healing rule h]: crate::guide::proofs#healing-rule-h\n",
            "[job once]: crate::guide::cli#a-job-that-runs-once\n",
            "[job processes]: crate::guide::signals_and_processes\n",
            "[json]: crate::guide::json\n",
            "[jump]: crate::guide::operations#clocks-that-jump\n",
            "[killed]: crate::guide::signals_and_processes#if-redlatch-is-killed\n",
            "[late acquire]: crate::guide::proofs#the-remaining-case\n",
            "[leader]: crate::guide::recipes#leader-election\n",
            "[limits]: crate::guide::configuration#limits\n",
            "[list of readers]: crate::guide::stored_format#the-list-of-readers\n",
            "[lock lost]: crate::guide::cli#when-the-lock-is-lost\n",
            "[log lines]: crate::guide::troubleshooting#log-lines\n",
            "[lost prefix]: crate::guide::configuration#a-lost-key-prefix\n",
            "[lost job]: crate::guide::troubleshooting#messages-of-the-command\n",
            "[lost nodes]: crate::guide::operations#when-nodes-are-lost\n",
            "[managed]: crate::guide::compatibility#managed-services\n",
            "[max_hold]: crate::guide::using#how-long-to-hold\n",
            "[memory]: crate::guide::operations#memory\n",
            "[metrics]: crate::guide::monitoring#metrics\n",
            "[monitoring]: crate::guide::monitoring\n",
            "[moving]: crate::guide::moving\n",
            "[moving locks]: crate::guide::operations#moving-the-locks\n",
            "[nodes]: crate::guide::configuration#nodes\n",
            "[number of nodes]: crate::guide::operations#number-of-nodes\n",
            "[once]: crate::guide::recipes#a-job-that-should-succeed-once\n",
            "[operations]: crate::guide::operations\n",
            "[order]: crate::guide::promises#limits-of-the-order-of-waiters\n",
            "[outage]: crate::guide::using#outages\n",
            "[payment]: crate::guide::recipes#a-payment\n",
            "[permissions]: crate::guide::operations#acl-permissions\n",
            "[persistence]: crate::guide::operations#persistence\n",
            "[pool]: crate::guide::recipes#a-worker-pool-across-hosts\n",
            "[pools]: crate::guide::configuration#pools\n",
            "[promise tests]: crate::guide::proofs#tests-of-the-promises\n",
            "[promises]: crate::guide::promises\n",
            "[proofs]: crate::guide::proofs\n",
            "[quarantine]: crate::guide::operations#restart-quarantine\n",
            "[readers]: crate::guide::correctness#tokens-of-readers\n",
            "[renewal]: crate::guide::using#renewal\n",
            "[rerun]: crate::guide::cron#running-it-again\n",
            "[round trips]: crate::guide::performance#round-trips\n",
            "[rule f]: crate::guide::proofs#fencing-rule-f\n",
            "[run]: crate::guide::using#work-under-a-lock\n",
            "[runtimes]: crate::guide::configuration#runtimes\n",
            "[schedule]: crate::guide::cron#changing-the-schedule\n",
            "[sentinel]: crate::guide::cluster_and_sentinel\n",
            "[servers]: crate::guide::compatibility#servers\n",
            "[settings]: crate::guide::operations#settings-of-the-servers\n",
            "[several jobs]: crate::guide::cron#several-jobs\n",
            "[shared]: crate::guide::using#shared-locks\n",
            "[shutdown]: crate::guide::operations#shutting-down-a-service\n",
            "[signals]: crate::guide::signals_and_processes#signals\n",
            "[sql]: crate::guide::correctness#sql\n",
            "[stopped]: crate::guide::signals_and_processes#which-processes-are-stopped\n",
            "[stopping]: crate::guide::signals_and_processes#stopping-a-job\n",
            "[stored format]: crate::guide::stored_format\n",
            "[terminals]: crate::guide::troubleshooting#prompts-and-terminals\n",
            "[testing]: crate::guide::testing\n",
            "[the lock]: crate::guide::stored_format#the-lock\n",
            "[the turn]: crate::guide::stored_format#the-turn\n",
            "[timeouts]: crate::guide::configuration#timeouts\n",
            "[tls]: crate::guide::passwords_and_certificates#tls\n",
            "[tracing]: crate::guide::monitoring#tracing\n",
            "[troubleshooting]: crate::guide::troubleshooting\n",
            "[ttl]: crate::guide::configuration#ttl\n",
            "[turn key]: crate::guide::compatibility#servers-that-reject-the-turn-key\n",
            "[unavailable]: crate::guide::proofs#conditions-of-promise-3\n",
            "[unfenced]: crate::guide::correctness#unfenced-locks\n",
            "[Unreleased]: crate::guide::changelog#unreleased\n",
            "[upgrade]: crate::guide::operations#upgrading-nodes-one-by-one\n",
            "[upgrade steps]: crate::guide::changelog#upgrade-steps\n",
            "[upgrading]: crate::guide::operations#upgrading-redlatch\n",
            "[URLs]: crate::guide::configuration#urls\n",
            "[variables]: crate::guide::cli#servers-and-settings\n",
            "[waiting]: crate::guide::using#waiting\n",
            "[web handler]: crate::guide::recipes#a-web-handler\n",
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
    correctness "correctness.md"
    recipes "recipes.md"
    operations "operations.md"
    aof "aof.md"
    moving "moving.md"
    cli "cli.md"
    cron "cron.md"
    compatibility "compatibility.md"
    using "using.md"
    configuration "configuration.md"
    cluster_and_sentinel "cluster-and-sentinel.md"
    passwords_and_certificates "passwords-and-certificates.md"
    signals_and_processes "signals-and-processes.md"
    json "json.md"
    monitoring "monitoring.md"
    promises "promises.md"
    performance "performance.md"
    troubleshooting "troubleshooting.md"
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
