/** The names of the results of the `pages` and `scaling` scenarios. The README's summary selects results by them. */
export const SITE_VARIANTS = {
  wagtail: "Wagtail, default settings",
  persistent: "Wagtail, persistent connections",
  wordPress: "WordPress, default settings",
} as const;

/** Without --quick, both sides of each ratio in `scaling` serve at least this many requests over all rounds. */
export const MIN_SCALING_REQUESTS = 1_000;
