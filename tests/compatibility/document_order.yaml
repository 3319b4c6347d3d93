# Hashes of the documents of `ordered_corpora.py`, by layout. Those of layouts 1 and 2 come from release 0.22.0.
# Never change one: another order needs a new layout.
sources:
  jsonl: {1: "47ff105be364f920", 2: "3e3234195c52e097"}
  jsonl, part of validation: {1: "af70aa056acbe3ed", 2: "62a447ac12f18ace"}
  jsonl, validation file: {1: "1fd3cbd602742523", 2: "b9cc9f3e68c49f38"}
  gzip: {1: "60821471aa475da2", 2: "60821471aa475da2"}
  gzip shards: {1: "2df23faf5c0c1fe0", 2: "dc7600d7f72f8d2e"}
  arrays: {1: "af70aa056acbe3ed", 2: "e86e33c1dcf25b53"}
  parquet: {1: "af70aa056acbe3ed", 2: "cc16888f1989fa29"}
  parquet, one group: {1: "bd832f0249d12b63", 2: "4379acb844e7cbb8"}
  parquet, many groups: {1: "bd832f0249d12b63", 2: "b47f3bcbdb3d0222"}
  arrow: {1: "af70aa056acbe3ed", 2: "56882422551d7a67"}
  arrow, one batch: {1: "bd832f0249d12b63", 2: "9c826c62bef3cb9a"}
  formats: {1: "fde72702cd27e9c0", 2: "4d3e6e9cbe328eb0"}
  formats, in order: {1: "c0a0801ce28ee5e9", 2: "c0a0801ce28ee5e9"}
  formats, in order, part of validation: {1: "c0a0801ce28ee5e9", 2: "c0a0801ce28ee5e9"}
  lists: {1: "9306fa58c9f619c3", 2: "9fae64a179bcdda2"}
  texts: {1: "9b2f29a20ce9248c", 2: "65ff7c7e5acaa0b4"}
  few texts: {1: "9b014522197df11a", 2: "0db3b38a3457ad48"}
  ends of texts: {1: "b897c8ea1acc61e6", 2: "58d6f46ad3516536"}
  paragraphs: {1: "123d4c2cc45daf06", 2: "22069b8cc3c78027"}
  paragraphs, blank lines with a space: {1: "bd832f0249d12b63", 2: "bd832f0249d12b63"}
  lines: {1: "bd832f0249d12b63", 2: "ddb7ff7c4021d750"}
  special token: {1: "bd832f0249d12b63", 2: "c57dd587aca2c07e"}
  long texts: {1: "5aa69b2f1c7802ab", 2: "dc01e595e9927f40"}
  long texts, part of validation: {1: "e177e7e7d1017b29", 2: "7ad911a1033c23c3"}
  long rows: {1: "06f9ee00ffc39ea4", 2: "8a6138affbb30926"}
  hub, jsonl: {1: "c064260a6c4d3820", 2: "62a447ac12f18ace"}
  hub, gzip: {1: "d14497243f46b35b", 2: "d14497243f46b35b"}
  hub, parquet: {1: "4d829102844805a2", 2: "481523e8868960ca"}
  hub, csv: {1: "c064260a6c4d3820", 2: "1415a5a0e10625be"}
  hub, texts: {1: "b96cf7d97bc9376e", 2: "c5c9ae1b1597358d"}
  hub, in order: {1: "c064260a6c4d3820", 2: "af70aa056acbe3ed"}
  remote, parquet: {1: "df5d41014bc1ff7b", 2: "5c651a8cbbdea1c8"}
  remote, one parquet file: {1: "68e9b06a65abe0ef", 2: "68e9b06a65abe0ef"}
  remote, parquet in order: {1: "c064260a6c4d3820", 2: "af70aa056acbe3ed"}
  remote, jsonl: {1: "c064260a6c4d3820", 2: "577b631817585171"}
  remote, gzip: {1: "c064260a6c4d3820", 2: "577b631817585171"}
  remote, arrays: {1: "1a8066684e50447f", 2: "12878fd2c5e17cba"}
  remote, csv: {1: "1a8066684e50447f", 2: "b49dd2c7073a6251"}
caches:
  gzip shards: {2: "bb8de92341f0b152"}
  formats: {2: "d243c519e576340e"}
  lists: {2: "1ec7034fd2f26cae"}
  hub, csv: {2: "8a362134e003a97d"}
  remote, parquet: {2: "cb9d70bb2de85c10"}
