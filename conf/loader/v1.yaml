# @package data
# The loader of the published campaign. Its block order depends on the budget.
loader: v1
shuffle_group_size: null
buffer_size_mib: 64
prefetch: false
