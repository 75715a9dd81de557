/**
 * Defines the broadcasts that keep the write lease and the brokers' leaders together in a cluster that spans regions.
 * They are not stored, and safety depends on none of them. See docs/internals/regions.md.
 */
import * as v from "valibot";

/** The last parts of the subjects. */
export const WRITES_SUBJECT = "writes";
export const HOME_SUBJECT = "home";
export const CLAIM_SUBJECT = "claim";

/** A node's count of its own visitors' write requests since its previous report. */
const writeReportSchema = v.object({
  stream: v.string(),
  /** The broker that the node is connected to. */
  server: v.string(),
  /** True if that broker is the node's own, and the node could run other nodes' requests. */
  canHold: v.boolean(),
  count: v.pipe(v.number(), v.safeInteger(), v.minValue(1)),
});

/** The brokers' response to a report, if they are far apart. */
const homeNoticeSchema = v.object({
  /** The broker that leads the stream. */
  server: v.string(),
  /** True if any two brokers are a majority. A forwarded request then proves that an idle holder is not cut off. */
  mayStay: v.boolean(),
});

/** Announces that a node is requesting the lease, and will not forward its work instead. */
const claimSchema = v.object({ node: v.string() });

export type WriteReport = v.InferOutput<typeof writeReportSchema>;
export type HomeNotice = v.InferOutput<typeof homeNoticeSchema>;
export type Claim = v.InferOutput<typeof claimSchema>;

export const decodeWriteReport = (data: Uint8Array): WriteReport | undefined => decode(writeReportSchema, data);
export const decodeHomeNotice = (data: Uint8Array): HomeNotice | undefined => decode(homeNoticeSchema, data);
export const decodeClaim = (data: Uint8Array): Claim | undefined => decode(claimSchema, data);

/** Returns undefined for malformed data. */
function decode<S extends v.GenericSchema>(schema: S, data: Uint8Array): v.InferOutput<S> | undefined {
  const result = v.safeParse(v.pipe(v.string(), v.parseJson(), schema), new TextDecoder().decode(data));
  return result.success ? result.output : undefined;
}
