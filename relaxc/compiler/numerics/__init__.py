"""The functions of the language and codecs in numpy. They define the results of kernels, to the bit."""
