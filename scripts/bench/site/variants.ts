/** The names of the results of the `pages` and `scaling` scenarios. The README's summary selects results by them. */
export const SITE_VARIANTS = {
  wagtail: "Wagtail, default settings",
  persistent: "Wagtail, persistent connections",
  wordPress: "WordPress, default settings",
} as const;
