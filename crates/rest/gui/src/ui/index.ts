// The shared components. Chart, CodeView and YamlView load libraries, so import them from their own
// files.

export * from "./Badge";
export * from "./Button";
export * from "./Card";
export * from "./Drawer";
export * from "./Filters";
export * from "./Page";
export * from "./ResourceLink";
export * from "./Sentence";
export * from "./States";
export * from "./Table";
export * from "./Tabs";
export * from "./TextView";
export * from "./Time";
