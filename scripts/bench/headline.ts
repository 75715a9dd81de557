/** Generates the performance summary in README.md. */
import { CLUSTER_VARIANTS } from "./cluster_variants.ts";
import type { FigureName, Report } from "./results.ts";
import { markdownTable, roundedFigure } from "./tables.ts";

const NOT_MEASURED = "not measured";

export function renderHeadline(reports: readonly Report[]): string {
  const results = reports.flatMap(({ results }) => results).filter(({ system }) => system.startsWith("Marmot"));
  const quote = (scenario: string, variant: string, figure: FigureName) => {
    const result = results.find((result) => result.scenario === scenario && result.variant === variant);
    return (result && roundedFigure(result, figure)) ?? NOT_MEASURED;
  };
  const quoteScaling = (connections: string) =>
    ["Sidecar", "Site"].map((mode) => quote("scaling", `${mode}, ${connections}`, "threeNodes"));
  const [median, p99] = [quote("busy-site", "WAL", "visibleP50"), quote("busy-site", "WAL", "visibleP99")];
  const [single, bulk] = [CLUSTER_VARIANTS.single, CLUSTER_VARIANTS.bulk].map((name) =>
    quote("cluster", name, "endToEnd")
  );
  return markdownTable(["On three nodes", "Beside the sidecar", "In a site"], [
    ["Staleness under busy readers, in WAL mode", `median ${median}, p99 ${p99}`, NOT_MEASURED],
    ["Wagtail's capacity ÷ one machine, persistent connections", ...quoteScaling("persistent connections")],
    ["The same, with a connection per request (its default)", ...quoteScaling("a connection per request")],
    ["Small inserts", `${single} rows/s, or ${bulk} in batches`, quote("site", "Three nodes", "siteRate")],
  ]);
}
