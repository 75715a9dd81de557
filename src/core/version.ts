/** The version of this Marmot release. */
export const VERSION = "0.13.0";
