/** What the sidecar calls for `marmot serve`, several databases, uploads or the proxy. See docs/internals/site.md. */
export { listAuxiliaries } from "./auxiliary.ts";
export { formatJoinCommand } from "./join_command.ts";
export { isNewNode, requireMainName, withMainNameCheck, WrongMainNameError } from "./main_name.ts";
export { createSite } from "./site.ts";
export { watchForStrayWrites } from "./stray_writes.ts";
