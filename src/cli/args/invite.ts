/** Parses the options of `marmot invite`. */
import type { InviteRequest } from "./requests.ts";
import { usage } from "./usage_errors.ts";

/** @throws MarmotError (usage) */
export function parseInviteRequest(options: Partial<InviteRequest>): InviteRequest {
  const { uses, expires, address, list, revoke } = options;
  const given = Object.entries({ list, revoke, uses, expires, address }).filter(([, value]) => value !== undefined);
  const [first, second] = given.map(([name]) => `--${name}`);
  if ((list || revoke !== undefined) && second !== undefined) {
    throw usage(`Cannot use ${first} with ${second}: these options are mutually exclusive.`);
  }
  return { uses, expires, address, list, revoke };
}
