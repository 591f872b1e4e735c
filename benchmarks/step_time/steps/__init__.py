"""How long is a step of GPT-2 on an emulated accelerator, and how much processor time does its exchange take?"""
